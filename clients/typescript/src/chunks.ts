/**
 * Puts a response together from the chunks of OpenAI's Chat Completions or Responses API.
 *
 * The SDK's own `stream()` helper knows only OpenAI's fields, so it loses the reasoning and sources
 * of other providers. These rules are those of the Python client, and both are checked against the
 * same recordings.
 *
 * Invariant: text, reasoning and calls that have arrived are in the response, or `BrokenStream` is
 * thrown. A call that is cut stays as it is, because the node decides whether it may run.
 */

import { BrokenStream } from "./errors.js";

type JsonObject = Record<string, any>;

/** Fields that some servers repeat in each chunk. The others are pieces of a text. */
const NAMES = ["role", "type", "id", "name", "format", "index"];

const APP_CALLS = ["function_call", "custom_tool_call"];

/** Collects one streamed response. Pass each chunk to `add`, and then call `response`. */
export class Chunks {
  private text = "";
  /** The fields of a completion, without its choice. */
  private readonly completion: JsonObject = {};
  private readonly choice: JsonObject = { message: { content: null } };
  /** The newest whole message that a chunk has besides its delta. */
  private repeated: JsonObject = {};
  private endsWithUsage = false;
  /** The finished items of the Responses API. */
  private readonly items: JsonObject[] = [];
  /** The items that this API has announced. */
  private readonly begun: JsonObject[] = [];
  /** The reasoning in its deltas. */
  private reasoning = "";
  /** Whether it has streamed its text as a refusal. */
  private isRefusal = false;
  private whole: JsonObject | undefined;

  /** Take a chunk, and return the text that it adds for the user. */
  add(chunk: any): string {
    const error = chunk?.error || (chunk?.type === "error" && chunk);
    if (error) throw reported(error);
    if (["ping", "keepalive"].includes(chunk?.type)) return "";
    const isEvent = chunk?.type?.startsWith("response.");
    if (!isEvent && chunk?.choices === undefined) {
      throw new TypeError(
        "This is no chunk of OpenAI's SDK. With another SDK, write the text of each chunk, and" +
          " then append the whole response.",
      );
    }
    const text = isEvent ? this.addEvent(chunk) : this.addChoice(chunk);
    this.text += text;
    return text;
  }

  /** Return the response as the SDK would have given it without streaming. */
  response(): JsonObject {
    const response = this.whole ?? this.wholeCompletion();
    if (!response) throw new BrokenStream("The model's stream has ended before its answer did.");
    checkHasText(response, this.text);
    return response;
  }

  private addChoice(chunk: JsonObject): string {
    const { choice } = this;
    update(this.completion, chunk, ["choices"]);
    const isUsageAlone = chunk.usage && !chunk.choices?.length;
    this.endsWithUsage = Boolean(isUsageAlone && choice.message.role);
    // Azure's first chunk has no choice either.
    const first = chunk.choices?.find((each: JsonObject) => !each.index);
    if (!first) return "";
    if (!isEmpty(first.error)) throw reported(first.error);
    if (!isEmpty(first.message)) this.repeated = first.message;
    const delta = { ...first.delta };
    if (delta.content != null && !["string", "list"].includes(kindOf(delta.content))) {
      // Cloudflare decodes text that is valid JSON, such as a number.
      delta.content = JSON.stringify(delta.content);
    }
    const skipped = ["delta", "message", "logprobs"];
    // A proxy may close each stream with `stop`, whatever the model's own reason was.
    if (choice.finish_reason && first.finish_reason === "stop") skipped.push("finish_reason");
    update(choice, first, skipped);
    merge(choice.message, delta);
    const parts = asParts(isEmpty(delta.content) ? delta.refusal : delta.content);
    return parts.map((part) => (part.type === "text" ? part.text : "")).join("");
  }

  private addEvent(event: JsonObject): string {
    switch (event.type) {
      case "response.output_text.delta":
      case "response.refusal.delta":
        this.isRefusal = event.type === "response.refusal.delta";
        return event.delta;
      case "response.reasoning_text.delta":
      case "response.reasoning_summary_text.delta":
        this.reasoning += event.delta;
        break;
      case "response.output_item.added":
        this.begun.push(event.item);
        break;
      case "response.output_item.done":
        this.items.push(event.item);
        break;
      case "response.completed":
      case "response.incomplete":
      case "response.failed":
        this.whole = this.withItems(event.response);
    }
    return "";
  }

  private withItems(response: JsonObject): JsonObject {
    if (response.error) throw reported(response.error);
    // ChatGPT's backend for Codex does not repeat the items in its last event.
    const repeated: JsonObject[] = response.output ?? [];
    const output = repeated.length < this.items.length ? this.items : repeated;
    const lacking = lackingType(output, this.begun) ?? lackingType(output, this.items);
    if (lacking && response.status === "completed") {
      throw new BrokenStream(`The whole response lacks a ${lacking} that was streamed.`);
    }
    const said = withText(output, this.text, this.isRefusal);
    return { ...response, object: "response", output: withReasoning(said, this.reasoning) };
  }

  private wholeCompletion(): JsonObject | undefined {
    // Snowflake's endpoint sends no finish reason before its last chunk, which has the usage.
    if (!this.choice.finish_reason && !this.endsWithUsage) return undefined;
    const said = { ...this.choice.message };
    for (const name of ["content", "reasoning", "reasoning_content", "tool_calls"]) {
      if (isEmpty(said[name]) && !isEmpty(this.repeated[name])) said[name] = this.repeated[name];
    }
    const { tool_calls: calls, ...message } = said;
    if (calls?.length) {
      message.tool_calls = calls.map(({ index: _, ...call }: JsonObject) => ({
        type: "function",
        ...call,
      }));
    } else if (!message.refusal) {
      message.content ??= "";
    }
    return { ...this.completion, choices: [{ finish_reason: "stop", ...this.choice, message }] };
  }
}

function reported(error: unknown): BrokenStream {
  return new BrokenStream(`The model has reported an error: ${JSON.stringify(error)}`);
}

/** Return a type of which `output` has fewer items than were streamed. */
function lackingType(output: JsonObject[], streamed: JsonObject[]): string | undefined {
  const count = (items: JsonObject[], type: string) =>
    items.filter((item) => item?.type === type).length;
  const types = new Set<string>(streamed.map((item) => item?.type));
  types.delete("message"); // A server may join messages, so only their text is checked.
  return [...types].find((type) => count(output, type) < count(streamed, type));
}

/**
 * Return the items of the Responses API with the text that only their deltas have had. Some proxies
 * and local servers repeat it neither in its finished item nor in their last event.
 */
function withText(items: JsonObject[], text: string, isRefusal: boolean): JsonObject[] {
  const messages = items.filter((item) => item?.type === "message");
  if (!text.trim() || textIn(messages)) return items;
  const part = isRefusal
    ? { type: "refusal", refusal: text }
    : { type: "output_text", text, annotations: [] };
  const said = { type: "message", role: "assistant", content: [part] };
  if (messages.length)
    return items.map((item) => (item === messages[0] ? { ...item, ...said } : item));
  // A model speaks before the calls that the app has to run.
  const call = items.findIndex((item) => APP_CALLS.includes(item?.type));
  return call < 0 ? [...items, said] : [...items.slice(0, call), said, ...items.slice(call)];
}

/** Return the items of the Responses API with the reasoning that only their deltas have had. */
function withReasoning(items: JsonObject[], text: string): JsonObject[] {
  const thoughts = items.filter((item) => item?.type === "reasoning");
  if (!text.trim() || textIn(thoughts)) return items;
  const summary = [{ type: "summary_text", text }];
  if (!thoughts.length) return [{ type: "reasoning", summary }, ...items];
  return items.map((item) => (item === thoughts[0] ? { ...item, summary } : item));
}

function kindOf(value: unknown): string {
  return Array.isArray(value) ? "list" : typeof value;
}

function isEmpty(value: unknown): boolean {
  return value == null || value === "" || (typeof value === "object" && !Object.keys(value).length);
}

function asParts(content: any): JsonObject[] {
  if (Array.isArray(content)) return content;
  return content ? [{ type: "text", text: content }] : [];
}

/**
 * Throw `BrokenStream` unless a response has each streamed character, in order. It may have more
 * between them, such as reasoning, and other white space.
 */
export function checkHasText(response: object, streamed: string): void {
  const stored = textIn(response);
  let position = 0;
  for (const character of streamed.replace(/\s/g, "")) {
    position = stored.indexOf(character, position) + 1;
    if (!position) {
      throw new BrokenStream(
        "The whole response lacks text that was streamed before it. If you make the response" +
          " yourself, put it together from all chunks.",
      );
    }
  }
}

function textIn(value: unknown, name = ""): string {
  if (typeof value === "string") return ["text", "content", "refusal"].includes(name) ? value : "";
  const fields = Object.entries(value ?? {});
  return fields.map(([field, each]) => textIn(each, field)).join("");
}

/**
 * Take over the fields that come whole, such as the usage. The newest value counts, but a list keeps
 * its earlier items, because some providers send each source only once.
 */
function update(whole: JsonObject, chunk: JsonObject, skipped: string[]): void {
  for (const [name, value] of ownFields(chunk)) {
    if (skipped.includes(name) || isEmpty(value)) continue;
    if (Array.isArray(value) && Array.isArray(whole[name])) {
      const repeated = new Set(value.map((each) => JSON.stringify(each)));
      const earlier = whole[name].filter((each) => !repeated.has(JSON.stringify(each)));
      whole[name] = [...earlier, ...value];
    } else {
      whole[name] = value;
    }
  }
}

/** The fields of an object, without those that every object inherits, which must not be written. */
function ownFields(object: JsonObject): [string, any][] {
  return Object.entries(object).filter(([name]) => !(name in Object.prototype));
}

/** Add a delta of Chat Completions to a message, or to one of its parts or tool calls. */
function merge(whole: JsonObject, delta: JsonObject): void {
  for (let [name, value] of ownFields(delta)) {
    let old = whole[name];
    if (value == null || (isEmpty(value) && old != null)) continue;
    if (name === "arguments" && typeof value === "object" && !isEmpty(value)) {
      value = JSON.stringify(value); // The rules below are not for their data.
    }
    if (name === "content" && Array.isArray(old) !== Array.isArray(value)) {
      // Mistral sends parts while it thinks, and then strings.
      old = asParts(old);
      value = asParts(value);
    }
    if (isEmpty(old)) old = undefined;
    const hasContent = typeof old === "string" || typeof old === "object";
    if (hasContent && kindOf(old) !== kindOf(value)) {
      throw new BrokenStream(`The model's stream has changed the type of its field ${name}.`);
    }
    if (Array.isArray(value)) {
      whole[name] = hasContent ? old : [];
      for (const item of value) mergeItem(whole[name], item);
    } else if (typeof value === "object") {
      whole[name] = hasContent ? old : {};
      merge(whole[name], value);
    } else {
      whole[name] = typeof old === "string" ? joined(name, old, value) : value;
    }
  }
}

function joined(name: string, old: string, piece: string): string {
  if (name === "name" && !piece.startsWith(old)) {
    throw new BrokenStream(`The model's stream has given one call the names ${old} and ${piece}.`);
  }
  // Groq repeats the arguments of its own tools with their result.
  const mayRepeat = name === "signature" || (name === "arguments" && isJsonObject(old));
  const isRepeat = NAMES.includes(name) || (mayRepeat && piece.startsWith(old));
  return isRepeat ? piece : old + piece;
}

function isJsonObject(text: unknown): boolean {
  if (typeof text !== "string" || !text.endsWith("}")) return false;
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/** Add an item of a delta's list to the earlier item that it continues, or else to the list. */
function mergeItem(items: any[], item: any): void {
  if (kindOf(item) !== "object" || !item) return void items.push(item);
  let candidates: JsonObject[] = [];
  if ("index" in item || "function" in item) candidates = items;
  else if (["text", "thinking"].includes(item.type)) candidates = items.slice(-1);
  let old = candidates.findLast((each) => isSame(each, item));
  if (!old || isFinished(old, item)) {
    old = {};
    items.push(old);
  }
  merge(old, item);
}

/** Gemini's endpoint gives all calls one index, so a new id begins a new call. */
function isSame(old: JsonObject, item: JsonObject): boolean {
  const hasSameId = !item.id || !old.id || item.id === old.id;
  const hasSameType = !item.type || !old.type || item.type === old.type;
  return hasSameId && hasSameType && (old.index ?? null) === (item.index ?? null);
}

/** Whether an item is the next one, although it has the index of `old` and no id of its own. */
function isFinished(old: JsonObject, item: JsonObject): boolean {
  if (item.id) return false;
  if ("image_url" in item) return true; // A picture comes whole.
  if ("function" in item) {
    const isBegun = Boolean(item.function?.name && item.function.arguments);
    return isBegun && isJsonObject(old.function?.arguments);
  }
  // A signature, or encrypted reasoning, is valid only for the text that came before it.
  return Boolean((old.signature || old.data) && (item.text || item.thinking || item.data));
}
