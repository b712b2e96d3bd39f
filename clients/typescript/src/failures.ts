/** Says why an answer has failed. An exception's own text may have secrets, so it is only logged. */

import type { Refusal as Sent } from "./api.js";
import { BrokenStream, ContextStoreError } from "./errors.js";

const CHARS_MAX = 2_000;
const CAUSES_MAX = 5;
const BODY_CHARS_MAX = 10_000;
/** How many texts of the newest marked errors are remembered. */
const MARKED_MAX = 1_000;
/** The function and the line of a stack frame, as V8 writes it. */
const FRAME = /^ +at (?:async )?(?:([\w.$]+).* \()?(?:.*[/\\])?([\w.-]+:\d+):\d+\)?$/m;

const markedTexts = new Map<string, Marked>();

/** An error whose text the app has written for others to read. */
class Marked extends Error {
  constructor(message: string, options?: ErrorOptions) {
    super(message, options);
    markedTexts.delete(message);
    markedTexts.set(message, this);
    if (markedTexts.size > MARKED_MAX) markedTexts.delete(markedTexts.keys().next().value!);
  }

  /** The AI SDK takes this for an error's text, which would otherwise begin with its name. */
  override toString(): string {
    return this.message;
  }
}

/**
 * Throw this in the callback of `respond` to tell the user why the answer has failed. Pages show the
 * text. The text of any other exception is only logged.
 */
export class AnswerError extends Marked {
  override name = "AnswerError";
}

/**
 * Throw this in any function that `respond` calls, or in its stream, if you object to the answer.
 * Pages show the text in its place, and no model reads the answer again. Its tool calls stay.
 */
export class Withdrawn extends AnswerError {
  override name = "Withdrawn";
}

/**
 * The same for a question, which is then withdrawn together with any answer. In a guard or in the
 * function that finds passages, it takes only the message that the function has got.
 */
export class Rejected extends Withdrawn {
  override name = "Rejected";
}

/**
 * Throw this in a tool to tell the model why its call has failed. The model reads the text, and
 * pages may show it. The text of any other exception is only logged.
 */
export class ToolError extends Marked {
  override name = "ToolError";
}

/** Neither the model nor a tool has made progress in time. */
export class Stalled extends Error {
  override name = "TimeoutError";
}

/** A framework's stream has had an error chunk, with this text. */
export class FrameworkError extends Error {
  override name = "FrameworkError";
}

/** A symbol, so that JSON leaves it out of a request. */
export const ERROR_TYPE = Symbol();

/** Marks a failure of a response that its provider had begun to send. */
export const IS_CUT = Symbol();

/** Marks a refusal whose request ends with a tool's result. */
export const FOLLOWS_TOOLS = Symbol();
const TOOL_RESULT = /("role":"tool|tool_?result|_call_output|functionResponse)"/i;

export type Refusal = Sent & { [FOLLOWS_TOOLS]?: boolean };

/** The reason for the user as `error`, and that for whoever runs the app as `cause`. */
export interface Failure {
  error?: string;
  cause: string;
  [ERROR_TYPE]?: string;
  [IS_CUT]?: boolean;
  refusal?: Refusal;
  withdraw?: "answer" | "question" | "unanswered";
}

/**
 * Whether a recent `AnswerError` or `ToolError` had this text. A framework passes on only the text
 * of what it has caught.
 */
export function wasMarked(text: string): boolean {
  return markedTexts.has(text);
}

/** Return the verdict that an error is or wraps, or of which a framework has kept only the text. */
export function verdictIn(error: any, depth = 0): Withdrawn | undefined {
  if (error instanceof Withdrawn) return error;
  if (!error || error instanceof Marked || depth > CAUSES_MAX) return undefined;
  const marked = markedTexts.get(error instanceof FrameworkError ? error.message : error);
  if (marked instanceof Withdrawn) return marked;
  const inner = [error.cause, error.error, error.lastError].concat(error.errors);
  return inner.map((each) => verdictIn(each, depth + 1)).find(Boolean);
}

/** Without a `reason`, the node has the words for a provider's refusal. */
export function failureOf(error: unknown, reason?: string): Failure {
  const verdict = verdictIn(error);
  if (verdict) [error, reason] = [verdict, verdict.message];
  const refusal = refusalIn(error);
  reason ??= refusal ? undefined : reasonForUser(error);
  const failure = {
    error: reason?.slice(0, CHARS_MAX) || undefined,
    cause: causeOf(error).slice(0, CHARS_MAX),
    [ERROR_TYPE]: error instanceof Error ? error.name : undefined,
    [IS_CUT]: !refusal && statusOf(error) === 200,
  };
  if (!(error instanceof Withdrawn)) return { ...failure, refusal };
  const withdraw = error instanceof Rejected ? "question" : "answer";
  return { ...failure, error: failure.error ?? "This answer was withdrawn.", withdraw };
}

/** Return the status and the body with which a provider has refused a request, if it has. */
export function refusalIn(error: any): Refusal | undefined {
  if (error instanceof Marked || verdictIn(error)) return undefined;
  for (const each of [error?.lastError, error, error?.cause]) {
    const event = eventIn(each);
    const status = event ? 200 : (statusOf(each) ?? 0);
    if (!event && (status < 400 || status >= 600)) continue;
    const body = event ?? each.responseBody ?? JSON.stringify(each.error) ?? `${each.message}`;
    const { messages, input, contents } = each.requestBodyValues ?? {};
    const last = JSON.stringify((messages ?? input ?? contents)?.at?.(-1) ?? "");
    return { status, body: body.slice(0, BODY_CHARS_MAX), [FOLLOWS_TOOLS]: TOOL_RESULT.test(last) };
  }
  return undefined;
}

/** Return the text of an error that came inside a stream. The node looks for a status in it. */
function eventIn(error: any): string | undefined {
  if (error instanceof FrameworkError) return error.message;
  if (error instanceof BrokenStream) return /: (.*)/s.exec(error.message)?.[1];
  // The AI SDK guesses a status for an event of OpenAI's.
  if (error?.data?.sequence_number !== undefined) return JSON.stringify(error.data);
  if (!error || statusOf(error)) return undefined;
  const isPlain = Object.getPrototypeOf(error) === Object.prototype;
  const event = isPlain ? error : (error.error ?? error.data); // As the two SDKs keep it.
  return event?.message || event?.error ? JSON.stringify(event) : undefined;
}

/** Return what a page may show of an error, if anything. */
export function reasonForUser(error: any): string | undefined {
  if (error instanceof Marked) return error.message;
  if (error?.name === "TimeoutError") return "The answer has taken too long. Try again.";
  const status = statusOf(error);
  if (!status) return undefined;
  if (status === 200) return "The answer broke off. Try again."; // The provider had begun to send it.
  return `The model's provider has responded with the status ${status}. Try again.`;
}

function causeOf(error: unknown): string {
  if (error === undefined) return "The model has ended without a word.";
  if (!(error instanceof Error)) return "The model has reported an error.";
  // A provider's own words come after the colon.
  if (error instanceof Stalled || error instanceof BrokenStream)
    return error.message.split(": ")[0]!;
  if (error instanceof FrameworkError)
    return "The framework has reported an error. Its text is in the app's log.";
  if (error instanceof ContextStoreError)
    return `The store has refused a request with ${error.code || error.status}.`;
  const status = statusOf(error);
  // A stack begins with the message, which may quote another stack.
  const [, caller, line] = FRAME.exec(error.stack?.split(error.message || "\0").pop() ?? "") ?? [];
  const words = [
    error.name,
    status && `with the status ${status}`,
    error.cause instanceof Error && `from ${error.cause.name}`,
    line && `in ${caller ? `${caller} (${line})` : line}`,
  ];
  return `${words.filter(Boolean).join(" ")}.`;
}

/** The HTTP status in an error of a model's SDK. After its retries, the AI SDK has `lastError`. */
function statusOf(error: any): number | undefined {
  if (error instanceof ContextStoreError) return undefined;
  const { statusCode, status = statusCode } = error?.lastError ?? error ?? {};
  return Number.isInteger(status) ? status : undefined;
}
