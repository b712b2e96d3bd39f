/**
 * Turns what an SDK returns into JSON, without importing any SDK.
 *
 * The server reads the message formats. This module only unwraps the response objects around them.
 */

type JsonObject = Record<string, any>;

const BLANK_ITEM = { type: "message", role: "assistant", content: "" };

/** The fields of a response that have its message, repeat its request, or may be very large. */
const NOT_REST =
  /^(choices|message|candidates|content|output|(output_)?parsed|instructions|tools)$|^(automatic|sdk)|logprobs|token_ids/;

/**
 * The messages in this object: a message or an item of any SDK, a list of them, or a whole
 * response. Throws `TypeError` for anything else.
 */
export function extractMessages(given: unknown): JsonObject[] {
  const found = open(given);
  if (!found.length) throw new TypeError("There is no message to append.");
  return found;
}

function open(given: any): JsonObject[] {
  if (Array.isArray(given)) return given.flatMap(open);
  if (typeof given === "string") {
    throw new TypeError(
      'A text has no role; append { role: "user", content: text } for a question.',
    );
  }
  if (typeof given !== "object" || !given) {
    throw new TypeError(`Expected a message such as { role, content }, but got ${given}.`);
  }
  if (typeof given.then === "function") throw new TypeError("Await the message, then append it.");
  if (given[Symbol.asyncIterator]) {
    throw new TypeError("Read the stream to its end, then append the whole answer.");
  }
  if (typeof given.toDict === "function") return [given.toDict()]; // LangChain
  if (!("role" in given)) {
    // If a response has several choices, only the first is stored.
    const { usage, model } = given;
    if (given.choices) {
      const [choice] = given.choices; // OpenAI
      // Azure's filter leaves the message out.
      const blank = choice?.finish_reason === "content_filter" && { content: "" };
      const said = choice?.message ?? blank;
      if (!said) throw noMessage(given);
      const message = withRest({ ...said, role: "assistant" }, { ...given, ...choice });
      return charged([signed(message, model)], usage);
    }
    if (given.candidates || given.promptFeedback) {
      // Gemini. A blocked answer has no role and no parts, and a blocked question has no candidate.
      const candidate = given.candidates?.[0];
      const parts = candidate?.content?.parts?.length ? candidate.content.parts : [{ text: "" }];
      const content = withRest({ role: "model", parts }, { ...given, ...candidate });
      const message = signed(content, given.modelVersion);
      // The calls that the SDK has run itself. Its list of them begins with the request.
      const turns = given.automaticFunctionCallingHistory ?? [];
      let start = turns.length;
      while (start >= 2 && turns[start - 1].parts?.[0]?.functionResponse) start -= 2;
      return charged([...turns.slice(start), message], given.usageMetadata);
    }
    if (given.stopReason && given.output?.message) {
      const { message } = given.output; // Bedrock
      const content = message.content?.length ? message.content : [{ text: "" }];
      return charged([{ ...message, content }], usage);
    }
    if (given.object === "response") {
      const items = open(given.output); // OpenAI
      // The limit on output, or a filter, may end a response before its first item.
      const last = items.pop() ?? (given.status === "incomplete" ? BLANK_ITEM : undefined);
      if (!last) throw noMessage(given);
      // Most of the rest repeats the request, but xAI lists its sources there.
      return charged([...items, given.citations ? withRest(last, given) : last], usage, model);
    }
    if (given.error && !given.type) throw noMessage(given);
    // The AI SDK. Up to version 6, it has `response.messages`.
    const messages = given.responseMessages ?? given.response?.messages;
    if (messages) return ofSteps(open(messages), given);
  }
  return [given];
}

function noMessage({ error }: JsonObject): TypeError {
  return new TypeError(
    error
      ? `The response has no message, but an error: ${JSON.stringify(error)}`
      : "The response has no message. If it was streamed, append what the stream had.",
  );
}

/** Add the response's other lists and objects to its message. The node keeps their sources. */
function withRest(message: JsonObject, response: JsonObject): JsonObject {
  const fields = Object.entries(response);
  // The node learns a budget from the fingerprint.
  const rest = fields.filter(
    ([name, each]) =>
      name === "system_fingerprint" || (typeof each === "object" && !NOT_REST.test(name)),
  );
  return { ...message, response_metadata: { rest: Object.fromEntries(rest) } };
}

/** Attach a response's token usage to its last message that is not a tool result. */
function charged(messages: JsonObject[], usage: object | undefined, model?: string): JsonObject[] {
  const last = messages.filter((each) => each.role !== "tool").pop();
  const counted = usage && { usage: model ? { ...usage, model } : usage };
  return messages.map((each) => (each === last ? { ...each, ...counted } : each));
}

/** Attach each step's usage and model to its message in an AI SDK result. */
function ofSteps(messages: JsonObject[], result: JsonObject): JsonObject[] {
  const steps = [...(result.steps ?? [])];
  if (steps.length !== messages.filter((each) => each.role === "assistant").length) {
    return charged(messages, result.totalUsage ?? result.usage, result.response?.modelId);
  }
  return messages.flatMap((each) => {
    const step = each.role === "assistant" ? steps.shift() : undefined;
    return charged([each], step?.usage, step?.response?.modelId);
  });
}

/**
 * Record which model wrote a message, because thinking signatures are valid only for that model.
 */
function signed(message: JsonObject, model: unknown): JsonObject {
  return typeof model === "string" ? withMetadata(message, { model }) : message;
}

/** Return a copy of the message with more metadata. Existing fields take precedence. */
export function withMetadata(message: JsonObject, metadata: JsonObject): JsonObject {
  const { data } = message;
  // LangChain
  if (data && typeof data === "object") return { ...message, data: withMetadata(data, metadata) };
  return { ...message, metadata: { ...metadata, ...message.metadata } };
}

/** Decode the base64 files in a `bedrock` response, because the AWS SDK expects bytes. */
export function withBytes(body: any, format: string | undefined): any {
  if (format !== "bedrock") return body;
  const system = body.system && { system: decoded(body.system) };
  return { ...body, ...system, messages: decoded(body.messages) };
}

function decoded(value: any, name = ""): any {
  if (["input", "json", "metadata"].includes(name)) return value; // These are the app's own.
  if (Array.isArray(value)) return value.map((each) => decoded(each));
  if (value && typeof value === "object") {
    const members = Object.entries(value).map(([member, each]) => [member, decoded(each, member)]);
    return Object.fromEntries(members);
  }
  if (typeof value !== "string" || !["bytes", "redactedContent"].includes(name)) return value;
  if (/^\/v1\/contexts\/[^/]+\/files\/\w{64}$/.test(value)) return value; // a reference
  try {
    const text = atob(value.replace(/-/g, "+").replace(/_/g, "/"));
    return new Uint8Array(text.length).map((_, at) => text.charCodeAt(at));
  } catch {
    return value;
  }
}

/** The JSON of a request. Bytes, which the AI SDK allows for files, become base64. */
export function encode(value: unknown): string {
  return JSON.stringify(value, function (this: any, name, plain) {
    let original = this[name]; // without the `toJSON` of Node's buffers
    if (original instanceof ArrayBuffer) original = new Uint8Array(original);
    if (!(original instanceof Uint8Array)) return plain;
    let text = "";
    for (let at = 0; at < original.length; at += 8192) {
      text += String.fromCharCode.apply(null, original.subarray(at, at + 8192) as any);
    }
    return btoa(text);
  });
}
