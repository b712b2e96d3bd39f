/**
 * The AI SDK's `useChat`, with all messages in a Context Store:
 *
 *     export async function POST(request) {
 *       const body = await request.json();
 *       const chat = store.context(body.id, { model });
 *       return respond(chat, body, (window) => streamText({ model, ...window }));
 *     }
 */

import {
  convertToModelMessages,
  createUIMessageStream,
  createUIMessageStreamResponse,
  generateId,
  getToolName,
  isToolUIPart,
  type ModelMessage,
  type ToolSet,
  toUIMessageStream,
  type UIMessage,
  type UIMessageChunk,
  type UIMessageStreamOptions,
  type UIMessageStreamWriter,
} from "ai";
import type { Message } from "../api.js";
import type { Context } from "../context.js";
import { unfinished } from "../draft.js";
import { Conflict, ContextStoreError, TooLarge } from "../errors.js";
import { newKey } from "../exchange.js";
import { Lease } from "../lease.js";
import { checkOptions } from "../options.js";
import { BadRequest, continued, parseQuestion } from "./browser.js";
import { withCall } from "./calls.js";
import {
  endAnswers,
  ENDING,
  lastCalls,
  markOf,
  storable,
  STORED,
  UNFINISHED,
  unlessEnded,
  without,
  WRITER,
} from "./forms.js";
import { findChat } from "./history.js";
import { HIDDEN, isSaid, storeQuestion } from "./questions.js";
import { replayed } from "./resume.js";
import { definitionsOf, type Step, type StepInput } from "./steps.js";
import { AnswerWriter, type Begun } from "./writer.js";

export { type ChatPage, follow, type FollowRouteOptions, loadPage } from "./follow.js";
export { load, loadInfo, type LoadOptions, loadTree, type Stored, type Tree } from "./history.js";
export { openChat } from "./owners.js";
export { resume } from "./resume.js";
export { type WindowHooks, withWindow } from "./steps.js";

/**
 * Maximum attempts to continue an answer while saves of another answer keep changing the version.
 */
const ATTEMPTS_MAX = 10;

/** The request body of `useChat`: a single `message`, or `messages`, of which the last is used. */
export interface ChatRequest {
  messages?: UIMessage[];
  message?: UIMessage;
  trigger?: string;
  /** The question that was edited, or the answer that is asked for again. */
  messageId?: string;
}

/** The options of `respond`, including the SDK's stream options such as `sendSources`. */
export type AnswerOptions<TOOLS extends ToolSet = ToolSet> = Omit<
  UIMessageStreamOptions<UIMessage>,
  "originalMessages"
> & {
  /**
   * The model's tools. They count against the budget, and their `toModelOutput` also applies to the
   * results of earlier turns. For tools that write data parts, give a function of the writer.
   */
  tools?: TOOLS | ((writer: Writer) => TOOLS);
  /**
   * Gets a promise that resolves when the answer is stored, such as `after` of Next.js. Without it,
   * a serverless host may end the function when the page is closed.
   */
  waitUntil?: (stored: Promise<unknown>) => void;
  /**
   * Whether to place a question after the `messages` that the browser sent, as assistant-ui needs
   * for edits and branches. A tab that lacks the newest messages then starts a new branch.
   */
  branches?: boolean;
};

/** Adds data parts and other chunks to the answer, as in the SDK's `createUIMessageStream`. */
export type Writer = UIMessageStreamWriter<any>;

const OWN_OPTIONS = ["tools", "branches", "waitUntil", "generateMessageId", "onError"] as const;
/** The options that are passed on to the SDK's `toUIMessageStream`. */
const STREAM_OPTIONS = [
  "messageMetadata",
  "sendReasoning",
  "sendSources",
  "sendStart",
  "sendFinish",
  "redactToolErrors",
  "onStepEnd",
  "onStepFinish",
  "onEnd",
  "onFinish",
] as const;

/** The arguments of `streamText` that come from the store. */
export interface ModelInput<TOOLS extends ToolSet = ToolSet> {
  messages: ModelMessage[];
  /** The tools from the options of `respond`, if any. */
  tools?: TOOLS;
  /** Needed because a window has its system messages in `messages`. */
  allowSystemInMessages: true;
  /** Stops the model when `stop`, an edit or `regenerate` ends the answer. */
  abortSignal: AbortSignal;
  /** Gives each step of an answer its window. Your own `prepareStep` has to call it. */
  prepareStep: (step: Step) => Promise<StepInput>;
}

/**
 * Store the question from `useChat`, call the model, and stream the answer while storing it with
 * its usage. The answer continues even if the page is closed or another question arrives. A
 * repeated request gets the same answer. An edit or `regenerate` starts a branch.
 *
 * The response is 400 for a message that is neither a user's nor a stored answer, 409 for a
 * question that is hidden or whose id has other words already, and 413 for one that is too large.
 *
 * @param chat - The context of the chat. Check yourself who may use it.
 * @param request - The JSON body that `useChat` has sent.
 * @param ask - Calls the model: `(window) => streamText({ model, ...window })`. Its second
 *   argument writes data parts. It may also return the result of `createUIMessageStream`, or merge
 *   the model's stream into the writer and return nothing.
 * @returns The stream of UI messages that `useChat` reads.
 * @throws `TypeError` if the request has no message.
 */
export async function respond<TOOLS extends ToolSet = {}>(
  chat: Context,
  request: ChatRequest,
  ask: (input: ModelInput<TOOLS>, writer: Writer) => Asked | void | Promise<Asked | void>,
  options: AnswerOptions<TOOLS> = {},
): Promise<Response> {
  checkOptions(options, [...OWN_OPTIONS, ...STREAM_OPTIONS]);
  const { chunks, writer: parts, close } = openStream(options.onError);
  const tools = typeof options.tools === "function" ? options.tools(parts) : options.tools;
  chat = withCall(chat, { tools: await definitionsOf(tools) });
  let begun: Begun | Response;
  try {
    begun = await begin(chat, request, tools, options);
  } catch (error) {
    if (error instanceof BadRequest) return new Response(error.message, { status: 400 });
    if (error instanceof Conflict) return new Response(error.message, { status: 409 });
    if (error instanceof TooLarge) return new Response(error.message, { status: 413 });
    if (isAboutMessage(error)) return new Response(error.message, { status: 400 });
    // The message has the tenant's usage, which is not for its users.
    if (error instanceof ContextStoreError && error.status === 429) {
      return new Response("A limit of the app is reached.", { status: 429 });
    }
    throw error;
  }
  if (begun instanceof Response) return begun;
  const { answer, window } = begun;
  const writer = new AnswerWriter(chat, begun, tools);
  try {
    const input: ModelInput<TOOLS> = {
      messages: await convertToModelMessages(window.messages, { tools }),
      ...(tools && { tools }),
      allowSystemInMessages: true,
      abortSignal: writer.signal,
      prepareStep: (step) => writer.stepInput(step),
    };
    // A callback that has merged a stream may go on, for example to wait for a title.
    await new Promise<void>((started, failed) => {
      let hasMerged = false;
      const merge: Writer["merge"] = (stream) => (
        (hasMerged = true),
        parts.merge(stream),
        started()
      );
      const asking = Promise.resolve(ask(input, { ...parts, merge })).then((asked) => {
        if (asked || !hasMerged) merge(toChunks(asked, writer, answer, { ...options, tools }));
      });
      asking.catch(failed);
      close(asking);
    });
  } catch (error) {
    await writer.finish("failed").catch(unlessEnded); // So the next try need not wait for this one.
    throw error;
  }
  // The answer goes on if the page is closed. Its stream ends when all of it is stored.
  const page = openStream();
  const stored = writer.write(chunks, page.writer.write).finally(page.close);
  options.waitUntil?.(stored);
  return createUIMessageStreamResponse({ stream: page.chunks });
}

/** The result of `streamText` or of an agent's `stream`, or a stream of UI messages. */
type Asked =
  Pick<Parameters<typeof toUIMessageStream>[0], "stream"> | ReadableStream<UIMessageChunk>;

/** A stream that ends after `close`, once all streams that were merged into it have ended. */
function openStream(onError?: AnswerOptions["onError"]) {
  let writer!: Writer;
  let close!: (after?: Promise<void>) => void;
  const chunks = createUIMessageStream({
    execute: (given) => new Promise<void>((done) => ([writer, close] = [given.writer, done])),
    onError,
  });
  return { chunks, writer, close };
}

function toChunks(
  asked: Asked | void,
  writer: AnswerWriter,
  answer: UIMessage,
  options: AnswerOptions & { tools?: ToolSet },
): ReadableStream<UIMessageChunk> {
  if (asked && "getReader" in asked) {
    const unused = STREAM_OPTIONS.find((name) => Reflect.get(options, name) !== undefined);
    if (unused)
      throw new TypeError(`Give ${unused} to your own stream of UI messages, not to respond.`);
    return asked;
  }
  const stream = asked && asked.stream;
  if (!stream)
    throw new TypeError("Return the result of streamText or of createUIMessageStream to respond.");
  return toUIMessageStream({
    ...options,
    stream: writer.counted(stream),
    originalMessages: [answer],
    generateMessageId: () => answer.id,
  });
}

/** Store the browser's message. Returns the answer to write, or a replay if one already exists. */
async function begin(
  chat: Context,
  { messages, message = messages?.at(-1), trigger, messageId }: ChatRequest,
  tools: ToolSet | undefined,
  { branches, generateMessageId = generateId }: AnswerOptions,
): Promise<Begun | Response> {
  if (!message) throw new TypeError("The request has no message. Give respond what useChat sent.");
  if (!message.id || typeof message.id !== "string" || !Array.isArray(message.parts)) {
    throw new BadRequest("A message needs an id and parts.");
  }
  if (message.role === "assistant") return beginAgain(chat, message, tools);
  const question = without(
    parseQuestion(message),
    UNFINISHED,
    ENDING,
    ...WRITER,
    STORED,
    "turn",
    "marker",
  );
  const isAgain = trigger === "regenerate-message";
  const seq = await storeQuestion(chat, question, {
    isAgain,
    isEdit: !isAgain && messageId === question.id,
    path: branches ? messages?.slice(0, -1).map((each) => each?.id) : undefined,
  });

  const page = await chat.page({ afterSeq: seq - 1, media: "reference" });
  const [stored, ...following] = page.messages;
  if (stored?.seq !== seq || stored.erased) {
    throw new Conflict("This question was replaced or erased. Load the messages again.");
  }
  const asked = following.findIndex(({ role }) => role === "user");
  const last = following
    .slice(0, asked < 0 ? undefined : asked)
    .filter(({ role }) => role === "assistant")
    .at(-1);
  if (!isAgain && (asked >= 0 || (last && !isUseless(last)))) return replayed(chat, last);
  if (stored.hidden) throw new Conflict(HIDDEN);
  const { last_seq: ifSeq } = page;
  const old = following.find(isSaid);
  const answer: UIMessage = { id: generateMessageId(), role: "assistant", parts: [] };
  try {
    let parent = page.head_seq;
    if (old) {
      await endAnswers(chat, old.seq, ifSeq);
      parent = (await chat.switchBranch({ before: old.seq, ifSeq })).head_seq;
    }
    const window = await chat.window("ai-sdk");
    // Store the empty answer before calling the model, so that a duplicate request fails here.
    const lease = new Lease(chat, newKey());
    const appended = await chat.append(unfinished(storable(answer), lease), {
      window,
      parent,
      ifSeq,
    });
    return { answer, appended, lease, window };
  } catch (error) {
    unlessEnded(error);
    const [other] = (await chat.page({ afterSeq: ifSeq, limit: 1, media: "reference" })).messages;
    if (!other) throw error;
    return replayed(chat, other);
  }
}

/** Continue the newest answer with the approvals and tool results that the browser has added. */
async function beginAgain(
  chat: Context,
  sent: UIMessage,
  tools: ToolSet | undefined,
  attempt = 1,
): Promise<Begun | Response> {
  const before = await findChat(chat);
  const options = { limit: 1, media: "reference" } as const;
  const page = await chat.page({ ...options, format: "ai-sdk" });
  const [stored] = page.messages as UIMessage[];
  if (!before || stored?.role !== "assistant" || stored.id !== sent.id) {
    throw new BadRequest("Only the newest answer can go on. Load the messages again.");
  }
  if (page.hidden.length)
    throw new Conflict("This answer is hidden from the model. Show it first.");
  const isWritten = markOf(stored, UNFINISHED);
  const runsHere = (part: any) => {
    const tool = tools?.[getToolName(part)];
    return Boolean(part.providerExecuted || (tool ? tool.execute : part.approval));
  };
  const next = isWritten ? undefined : continued(stored, sent, runsHere);
  if (next || (!isWritten && needsNextStep(stored, sent))) {
    const answer = without(next ?? stored, ENDING, ...WRITER);
    const usage = (await chat.page(options)).messages[0]?.usage;
    try {
      const lease = new Lease(chat, newKey());
      const first = unfinished(answer, lease);
      const window = await chat.step("ai-sdk", first, { ifVersion: before.version });
      // The window shows denied calls as finished. Undo that, because the browser is only told if
      // the SDK finishes them itself.
      const decided = answer.parts
        .filter(isToolUIPart)
        .filter(({ state }) => state === "approval-responded");
      for (const part of window.messages.at(-1)?.parts ?? []) {
        if (decided.some(({ toolCallId }) => toolCallId === part.toolCallId))
          part.state = "approval-responded";
      }
      const hadEnding = Boolean(markOf(sent, ENDING));
      return { answer, appended: window.appended, lease, window, usage, hadEnding };
    } catch (error) {
      unlessEnded(error);
      // An earlier answer may have grown. If another request has continued this one, the next
      // attempt sees that.
      if (error instanceof Conflict && (await chat.info()).version !== before.version) {
        if (attempt === ATTEMPTS_MAX) throw new Conflict("The chat is busy. Try again.");
        return beginAgain(chat, sent, tools, attempt + 1);
      }
    }
  }
  const [newest] = (await chat.page({ ...options, afterSeq: before.head_seq - 1 })).messages;
  return replayed(chat, newest, sent);
}

/** Whether the store has rejected a part, a file or the id of the page's message. */
function isAboutMessage(error: unknown): error is ContextStoreError {
  if (!(error instanceof ContextStoreError)) return false;
  return Boolean(error.details?.sha256) || /^message\b/.test(error.details?.field ?? "");
}

/**
 * Stop the answers that are being written, as for a stop button. Their text so far is kept, and
 * every open tab sees them end.
 */
export async function stop(chat: Context): Promise<Response> {
  await endAnswers(chat);
  return new Response(null, { status: 204 });
}

/** Whether an answer ended empty, failed or was abandoned, so that a retry needs a new answer. */
function isUseless({ metadata, parts }: Message): boolean {
  const isEmpty = parts.every(({ type, text }) => type === "step-start" || text === "");
  const ending = metadata[ENDING];
  return !metadata[UNFINISHED] && (isEmpty || ending === "failed" || ending === "abandoned");
}

/**
 * Whether all of the answer's last tool calls have an approval decision or a result, both in the
 * store and in the browser's copy, so that the model can continue.
 */
function needsNextStep(stored: UIMessage, sent: UIMessage): boolean {
  const [calls, shown] = [lastCalls(stored), lastCalls(sent)];
  const isSettled = ({ toolCallId, state }: (typeof calls)[number]) =>
    /^(output-|approval-responded)/.test(state) &&
    shown.some((each) => each.toolCallId === toolCallId && each.state === state);
  return calls.length > 0 && calls.every(isSettled);
}
