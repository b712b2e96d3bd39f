/** Builds the request that begins the turn of `respond`. The node decides what it means. */

import type { Context } from "../context.js";
import { Cue } from "../cue.js";
import { InvalidRequest } from "../errors.js";
import { NO_APP, type Takeover } from "../takeovers.js";
import { Decision, Question } from "./question.js";

/** A message of a page, as far as the client reads it. */
export interface PageMessage {
  id: string;
  role: string;
  parts: object[];
  metadata?: unknown;
}

/** The JSON that a page posts: a single `message`, or `messages`, of which the last is used. */
export interface PageBody<MESSAGE = PageMessage> {
  messages?: MESSAGE[];
  message?: MESSAGE;
  trigger?: string;
  /** The question that was edited, or the answer that is asked for again. */
  messageId?: string;
}

/** What `respond` is to answer. */
export type Asking = PageBody | Question | Decision | readonly Decision[] | Cue | Takeover;

export type ToolsByName = Record<string, { execute?: unknown }>;

/** Whether a request is plain JSON, which anybody may have posted. */
export function isFromPage(chat: Context, request: Asking): boolean {
  const isOwn = request instanceof Cue || request instanceof Question || decisionsIn(request);
  return !isOwn && !chat.shared.worker.takeovers.has(request);
}

/** Return the decisions of a request that consists of them. */
export function decisionsIn(request: Asking): Decision[] | undefined {
  const given = [request].flat();
  return given.length && given.every((item) => item instanceof Decision) ? given : undefined;
}

/** Return the messages of a page's JSON, which may have any shape. */
function messagesIn(posted: PageBody): PageMessage[] | undefined {
  return Array.isArray(posted?.messages) ? posted.messages : undefined;
}

/** Return the message that a page has posted. The node checks its shape. */
export function postedMessage(posted: PageBody): PageMessage | undefined {
  return posted?.message ?? messagesIn(posted)?.at(-1);
}

/** Return a page's copy of an answer, if it has posted that with a decision or a result. */
export function postedAnswer(posted: PageBody): PageMessage | undefined {
  const last = postedMessage(posted);
  return last?.role === "assistant" && !asksAgain(posted) ? last : undefined;
}

/** Whether a page has posted the message before an answer that it wants again, if there is one. */
function asksAgain(posted: PageBody): boolean {
  return posted?.trigger === "regenerate-message" || posted?.trigger === "retry-message";
}

/** Return the field `request`. Throws `InvalidRequest` if the page has sent no message. */
export function pageRequest(
  posted: PageBody,
  tools: ToolsByName = {},
  { branches, metadata }: { branches?: boolean; metadata?: object },
): object {
  const message = postedMessage(posted);
  if (!message && !asksAgain(posted)) {
    const details = { field: "request.message" };
    throw new InvalidRequest("The request has no message.", "invalid_request", 400, details);
  }
  const earlier = branches ? messagesIn(posted)?.slice(0, -1) : undefined;
  const names = Object.keys(tools);
  return {
    message,
    metadata,
    trigger: posted.trigger,
    message_id: posted.messageId,
    path: earlier?.map((each) => each?.id).filter((id) => typeof id === "string"),
    server_tools: names.filter((name) => tools[name]!.execute),
    page_tools: names.filter((name) => !tools[name]!.execute),
  };
}

/**
 * Return the field `recovery`, with which another worker can take the turn over. It is undefined
 * if the store has no `app`.
 */
export function recoveryOf(
  chat: Context,
  takeover: Takeover | undefined,
  options: { data?: unknown; safeTools?: readonly string[] },
): object | undefined {
  const { data, safeTools } = options;
  const { app } = chat.shared.worker;
  if (!app && (data !== undefined || safeTools)) throw new TypeError(NO_APP);
  if (!app) return undefined;
  // The node has the instructions and tools already, and the metadata is stored.
  const isNeeded = ([name, value]: [string, unknown]) =>
    value === null || !["instructions", "tools", "metadata"].includes(name);
  return {
    app,
    user: takeover ? takeover.user : chat.checked?.user,
    data: data ?? takeover?.data,
    settings: Object.fromEntries(Object.entries(chat.fields).filter(isNeeded)),
    safe_tools: safeTools,
  };
}
