/**
 * Sends a turn's request again with simpler results, if it is refused.
 *
 * A tool has run, so its result must not fail the turn. The node keeps a large result as a file.
 * This is for the rest: a result beyond the limit for files or storage, or one that is no valid
 * JSON. Python's `refused_results.py` does the same.
 */

import { InvalidRequest, StorageLimitExceeded, TooLarge } from "./errors.js";
import { encode } from "./messages.js";

const EXCERPT_CHARS = 32 * 2 ** 10;
const LEAST_CHARS = 256;
/** A node takes 64 levels, and a request has some of its own around a result. */
const DEPTH_MAX = 50;
/** `JSON.stringify` throws the last two. */
const REFUSALS = [InvalidRequest, StorageLimitExceeded, TooLarge, TypeError, RangeError];

// The node's `result_fields.py` has the same names.
const GEMINI = /^(functionResponse|function_response)$/;
const HOLDERS = /^(messages?|request|parts|content|data|kwargs|toolResult)$/;
const CALL_IDS = /^(tool_call_id|tool_use_id|toolCallId|toolUseId|call_id)$/;
const OUTPUTS = /^(output|content|result|response|errorText|artifact|modelOutput)$/;

/** A field with a tool's result. */
interface Result {
  value: unknown;
  /** Put a text in the result's place, in the shape that its format needs. */
  replace(text: string): void;
}

/** Send a request. Throws its first refusal if simpler results do not help. */
export async function sendResults<T>(body: object, send: (body: object) => Promise<T>): Promise<T> {
  const isRefusal = (error: unknown) => REFUSALS.some((kind) => error instanceof kind);
  try {
    return await send(body);
  } catch (refusal) {
    for (const simpler of isRefusal(refusal) ? simplerBodies(body) : []) {
      try {
        const response = await send(simpler);
        console.warn(`contextstore: A tool's result was stored as text, or cut. ${refusal}`);
        return response;
      } catch (error) {
        if (!isRefusal(error)) throw error;
      }
    }
    throw refusal;
  }
}

/** Return a tool's output as it is, or else with texts for what JSON cannot have. */
export function asJson(output: unknown): unknown {
  return isEncodable(output) ? output : repaired(output, []);
}

/** Yield a copy of the request after each change, beginning with the one that loses least. */
function* simplerBodies(body: object): Generator<object> {
  const found: Result[] = [];
  const copy = searched(body, "", found);
  const results = found
    .map((each) => ({ ...each, text: asText(each.value) }))
    .sort((a, b) => b.text.length - a.text.length);
  const large = results.filter(({ text }) => text.length > EXCERPT_CHARS);
  const changes = [
    [results.filter(({ value }) => !isReadable(value)), Infinity],
    [large.slice(0, 1), EXCERPT_CHARS],
    [large, EXCERPT_CHARS],
    [results, EXCERPT_CHARS],
    [results, LEAST_CHARS],
  ] as const;
  for (const [chosen, charsMax] of changes) {
    const changed = chosen.filter(({ text, value }) => cut(text, charsMax) !== value);
    for (const each of changed) each.replace((each.value = cut(each.text, charsMax)));
    if (changed.length) yield copy;
  }
}

/** Add the results in the field `name` to `results`. Returns a copy that they may change. */
function searched(value: any, name: string, results: Result[]): any {
  if (Array.isArray(value)) return value.map((each) => searched(each, name, results));
  if (!isObject(value)) return value;
  // A provider takes the result of its own tool back only as it gave it.
  if (/^data-|_tool_result$/.test(value.type) || value.providerExecuted) return value;
  const fields = { ...value };
  const names = Object.keys(fields).filter((each) => fields[each] != null);
  const namesCall = names.some((each) => CALL_IDS.test(each));
  const hasResults = namesCall || GEMINI.test(name) || fields.role === "function";
  for (const each of names) {
    const mayHold = HOLDERS.test(each) || GEMINI.test(each);
    if (hasResults && OUTPUTS.test(each)) results.push(resultIn(fields, each));
    else if (!hasResults && mayHold) fields[each] = searched(fields[each], each, results);
  }
  return fields;
}

function resultIn(holder: any, name: string): Result {
  const given = holder[name];
  const isModelMessage = holder.type === "tool-result" && !holder.state;
  const mayBeTyped = name === "modelOutput" || (isModelMessage && name === "output");
  const isTyped = mayBeTyped && isObject(given) && "value" in given;
  const shaped = (value: string) => {
    if (isTyped) return { type: /^error-/.test(given.type) ? "error-text" : "text", value };
    if ("toolUseId" in holder) return [{ text: value }]; // Bedrock
    return name === "response" ? { output: value } : value; // Gemini
  };
  return { value: isTyped ? given.value : given, replace: (text) => (holder[name] = shaped(text)) };
}

function asText(value: unknown): string {
  return typeof value === "string" ? value : (encode(asJson(value)) ?? String(value));
}

function isEncodable(value: unknown): boolean {
  try {
    if (typeof value !== "string") JSON.stringify(value);
    return true;
  } catch {
    return false;
  }
}

/** Whether a node can read a value. */
function isReadable(value: unknown): boolean {
  if (!isEncodable(value)) return false;
  let level = [value];
  for (let depth = 0; depth < DEPTH_MAX; depth++) {
    // From 1e21, a number is written with an exponent, and so is no integer.
    const sizes = level.filter((each) => typeof each === "number").map(Math.abs);
    if (sizes.some((size) => size >= 2 ** 63 && size < 1e21)) return false;
    level = level.filter(isObject).flatMap((each) => Object.values(each));
  }
  return !level.length;
}

/** `around` are the objects that contain the value. */
function repaired(value: any, around: object[]): unknown {
  if (typeof value === "bigint") return String(value);
  if (!isObject(value)) return value;
  if (around.includes(value)) return "[... a cycle omitted ...]";
  if (around.length >= DEPTH_MAX) return "[... deeper levels omitted ...]";
  const inner = (each: unknown) => repaired(each, [...around, value]);
  if (Array.isArray(value)) return value.map(inner);
  return Object.fromEntries(Object.entries(value).map(([name, each]) => [name, inner(each)]));
}

/** Whether JSON has a value's own fields. Bytes and dates become strings. */
function isObject(value: any): value is Record<string, any> {
  const isBytes = ArrayBuffer.isView(value) || value instanceof ArrayBuffer;
  return typeof value === "object" && value !== null && !isBytes && !(value instanceof Date);
}

function cut(text: string, charsMax: number): string {
  if (text.length <= charsMax) return text;
  const half = charsMax / 2;
  const omitted = `${text.length - charsMax} of ${text.length} characters omitted`;
  return `${text.slice(0, half)}…\n[... ${omitted}, and not stored ...]\n…${text.slice(-half)}`;
}
