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
} from "ai";
import type { Message } from "../api.js";
import type { Context } from "../context.js";
import { Conflict, ContextStoreError, NotFound, TooLarge } from "../errors.js";
import { checkOptions } from "../options.js";
import { BadRequest, continued, parseQuestion } from "./browser.js";
import { withCall } from "./calls.js";
import { endAnswers, MARK, STORED, unfinished, unlessEnded, without, WRITER } from "./forms.js";
import { HIDDEN, isSaid, storeQuestion } from "./questions.js";
import { chunksBetween } from "./replay.js";
import { definitionsOf, type Step, type StepInput } from "./steps.js";
import { AnswerWriter, type Begun } from "./writer.js";

export { load, type LoadOptions, loadTree, type Stored, type Tree } from "./history.js";
export { type WindowHooks, withWindow } from "./steps.js";

/** An answer that did not grow for this time has lost its writer. */
const ABANDONED_MS = 120_000;
/**
 * A page may have been made just before its answer was complete, so it gets all of it for this
 * time.
 */
const COMPLETED_MS = 60_000;
/** Number of the newest messages among which `resume` looks for an answer. */
const RESUMED_MAX = 10;
/** How often an answer tries to go on while the saves of another one change the version. */
const ATTEMPTS_MAX = 10;

/** What `useChat` sends: all messages, of which the last one is read, or that `message` alone. */
export interface ChatRequest {
  messages?: UIMessage[];
  message?: UIMessage;
  trigger?: string;
  /** The question that was edited, or the answer that is asked for again. */
  messageId?: string;
}

/** The tools, and what the page gets of an answer, such as `messageMetadata` or `sendSources`. */
export type AnswerOptions<TOOLS extends ToolSet = ToolSet> = Omit<
  UIMessageStreamOptions<UIMessage>,
  "originalMessages" | "generateMessageId"
> & {
  /**
   * The model's tools. They count against the budget, and their `toModelOutput` also applies to the
   * results of earlier turns.
   */
  tools?: TOOLS;
  /**
   * Whether the page's `messages` decide what a question follows, as assistant-ui needs it for
   * edits and branches. A page that lacks the newest messages, such as those of another tab, then
   * starts a branch.
   */
  branches?: boolean;
};

const ANSWER_OPTIONS = [
  "tools",
  "branches",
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
  "onError",
] as const;

/** The arguments of `streamText` that come from the store. */
export interface ModelInput<TOOLS extends ToolSet = ToolSet> {
  messages: ModelMessage[];
  /** Those of the options, if they have some. */
  tools?: TOOLS;
  /** A window has its system messages among the others. */
  allowSystemInMessages: true;
  /** Stops the model when `stop`, an edit or `regenerate` ends the answer. */
  abortSignal: AbortSignal;
  /** Gives each step of an answer its window. Your own `prepareStep` has to call it. */
  prepareStep: (step: Step) => Promise<StepInput>;
}

/**
 * Store the question of `useChat`, ask the model, and respond with the answer, which is stored
 * while it grows. The answer goes on if the page is closed, and behind the next question. A
 * repeated request gets the same answer. An edit and `regenerate` start a branch, and the answer
 * keeps its usage.
 *
 * The response is 400 for a message that is neither a user's nor a stored answer, 409 for a
 * question that is hidden or whose id has other words already, and 413 for one that is too large.
 *
 * @param chat - The context of the chat. Check yourself who may use it.
 * @param request - The JSON body that `useChat` has sent.
 * @param ask - Calls the model: `(window) => streamText({ model, ...window })`.
 * @returns The stream of UI messages that `useChat` reads.
 * @throws `TypeError` if the request has no message.
 */
export async function respond<TOOLS extends ToolSet = {}>(
  chat: Context,
  request: ChatRequest,
  ask: (input: ModelInput<TOOLS>) => AskedModel | Promise<AskedModel>,
  options: AnswerOptions<TOOLS> = {},
): Promise<Response> {
  checkOptions(options, ANSWER_OPTIONS);
  const { tools } = options;
  chat = withCall(chat, { tools: await definitionsOf(tools) });
  let begun: Begun | Response;
  try {
    begun = await begin(chat, request, options);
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
  const stopping = new AbortController();
  let asked: AskedModel;
  try {
    asked = await ask({
      messages: await convertToModelMessages(window.messages, { tools }),
      ...(tools && { tools }),
      allowSystemInMessages: true,
      abortSignal: stopping.signal,
      prepareStep: (step) => writer.stepInput(step),
    });
  } catch (error) {
    await writer.finish().catch(unlessEnded); // So the next try need not wait for this one.
    throw error;
  }
  const chunks = toUIMessageStream({
    ...options,
    stream: writer.counted(asked.stream),
    originalMessages: [answer],
    generateMessageId: () => answer.id,
  });
  const [shown, kept] = chunks.tee();
  const saved = writer.save(kept).catch((error) => {
    unlessEnded(error);
    stopping.abort();
  });
  saved.catch((error) => console.error("contextstore: an answer was not stored.", error));
  // The page gets the end of the answer when all of it is stored.
  const stored = new TransformStream<UIMessageChunk>({ flush: () => saved });
  return createUIMessageStreamResponse({ stream: shown.pipeThrough(stored) });
}

type AskedModel = Pick<Parameters<typeof toUIMessageStream>[0], "stream">;

/** Store what a page has sent. Returns the answer to write, or the response if there is none. */
async function begin(
  chat: Context,
  { messages, message = messages?.at(-1), trigger, messageId }: ChatRequest,
  { tools, branches }: AnswerOptions,
): Promise<Begun | Response> {
  if (!message) throw new TypeError("The request has no message. Give respond what useChat sent.");
  if (!message.id || typeof message.id !== "string" || !Array.isArray(message.parts)) {
    throw new BadRequest("A message needs an id and parts.");
  }
  if (message.role === "assistant") return beginAgain(chat, message, tools);
  const question = without(parseQuestion(message), MARK, WRITER, STORED, "turn", "marker");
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
  if (!isAgain && (asked >= 0 || (last && !isFailed(last)))) return replayed(chat, last);
  if (stored.hidden) throw new Conflict(HIDDEN);
  const { last_seq: ifSeq } = page;
  const old = following.find(isSaid);
  const answer: UIMessage = { id: generateId(), role: "assistant", parts: [] };
  try {
    let parent = page.head_seq;
    if (old) {
      await endAnswers(chat, old.seq, ifSeq);
      parent = (await chat.switchBranch({ before: old.seq, ifSeq })).head_seq;
    }
    const window = await chat.window("ai-sdk");
    // Before the model is asked: of two equal requests, one fails here.
    const { token_estimate } = await chat.append(unfinished(answer), { window, parent, ifSeq });
    return { answer, window, tokens: token_estimate };
  } catch (error) {
    unlessEnded(error);
    const [other] = (await chat.page({ afterSeq: ifSeq, limit: 1, media: "reference" })).messages;
    if (!other) throw error;
    return replayed(chat, other);
  }
}

/** Continue the newest answer with the decisions and results that a page has added to it. */
async function beginAgain(
  chat: Context,
  sent: UIMessage,
  tools: ToolSet | undefined,
  attempt = 1,
): Promise<Begun | Response> {
  const before = await chat.info().catch(unlessMissing);
  const options = { limit: 1, media: "reference" } as const;
  const page = await chat.page({ ...options, format: "ai-sdk" });
  const [stored] = page.messages as UIMessage[];
  if (!before || stored?.role !== "assistant" || stored.id !== sent.id) {
    throw new BadRequest("Only the newest answer can go on. Load the messages again.");
  }
  if (page.hidden.length)
    throw new Conflict("This answer is hidden from the model. Show it first.");
  const isWritten = (stored.metadata as any)?.[MARK];
  const runsHere = (part: any) => {
    const tool = tools?.[getToolName(part)];
    return Boolean(part.providerExecuted || (tool ? tool.execute : part.approval));
  };
  const next = isWritten ? undefined : continued(stored, sent, runsHere);
  if (next || (!isWritten && isInterrupted(stored, sent))) {
    const answer = next ?? stored;
    const usage = (await chat.page(options)).messages[0]?.usage;
    try {
      const first = unfinished(answer);
      const window = await chat.step("ai-sdk", first, { ifVersion: before.version });
      // The window has ended denied calls. The SDK must do that itself, or the page never knows.
      const decided = answer.parts
        .filter(isToolUIPart)
        .filter(({ state }) => state === "approval-responded");
      for (const part of window.messages.at(-1)?.parts ?? []) {
        if (decided.some(({ toolCallId }) => toolCallId === part.toolCallId))
          part.state = "approval-responded";
      }
      return { answer, usage, window, tokens: window.appended.token_estimate };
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

function unlessMissing(error: unknown): undefined {
  if (!(error instanceof NotFound)) throw error;
}

/**
 * End the answers that are being written, for a button. What the model has said stays, and all
 * pages that show an answer get its end.
 */
export async function stop(chat: Context): Promise<Response> {
  await endAnswers(chat);
  return new Response(null, { status: 204 });
}

/**
 * Respond to `useChat` with `resume: true`: with the newest answer that is being written, or else
 * one that was completed a moment ago, from its beginning to its end. Without one, the response is
 * 204.
 */
export async function resume(chat: Context): Promise<Response> {
  const { messages } = await chat.page({ limit: RESUMED_MAX, media: "reference" });
  const answer =
    messages.filter((each) => each.metadata[MARK] && isCurrent(each)).at(-1) ?? messages.at(-1);
  if (!answer || !isCurrent(answer)) return new Response(null, { status: 204 });
  return replayed(chat, answer);
}

/** Respond with a stored answer up to its end, to a page that has the form `shown` of it. */
function replayed(chat: Context, answer: Message | undefined, shown?: UIMessage): Response {
  const end = new AbortController();
  const chunks = replay(chat, answer, shown, end);
  const stream = new ReadableStream<UIMessageChunk>({
    async pull(controller) {
      const { done, value } = await chunks.next();
      if (done) controller.close();
      else controller.enqueue(value);
    },
    cancel: () => end.abort(),
  });
  return createUIMessageStreamResponse({ stream });
}

async function* replay(
  chat: Context,
  answer: Message | undefined,
  before: UIMessage | undefined,
  end: AbortController,
): AsyncGenerator<UIMessageChunk, void, undefined> {
  let timer: ReturnType<typeof setTimeout> | undefined;
  try {
    const afterSeq = answer?.parent ?? (answer?.seq ?? 0) - 1;
    // The page gets no more of an answer that is erased, or has left the active branch.
    const onErased = (seq: number) => seq === answer?.seq && end.abort();
    const onBranch = ({ keep_seq }: { keep_seq: number }) => keep_seq < answer!.seq && end.abort();
    const options = { afterSeq, signal: end.signal, onErased, onBranch };
    const forms = answer?.role === "assistant" ? chat.follow(options) : [];
    let isFound = false;
    for await (const message of forms) {
      if (message.seq !== answer?.seq) {
        if (isFound || message.seq <= afterSeq) continue;
        break; // Another message stands in its place.
      }
      isFound = true;
      const form = without(message as unknown as UIMessage, MARK, WRITER);
      yield* chunksBetween(before, form);
      if (!message.metadata[MARK] || isFailed(message)) break;
      before = form;
      clearTimeout(timer);
      timer = setTimeout(() => end.abort(), ABANDONED_MS);
    }
  } finally {
    clearTimeout(timer);
  }
  yield { type: "finish" };
}

/** Whether a model has failed before its first word, or the writer of its answer has died. */
function isFailed({ metadata, parts, inserted_at }: Message): boolean {
  if (metadata[MARK]) return Date.now() - Date.parse(inserted_at) > ABANDONED_MS;
  return parts.every(({ type }) => type === "step-start");
}

/** Whether an answer ends with a decision or a result, and the page has all of it. */
function isInterrupted(stored: UIMessage, sent: UIMessage): boolean {
  const said = ({ parts }: UIMessage) => parts.filter((part) => part?.type !== "step-start");
  const last = said(stored).at(-1);
  const isEnded = last && isToolUIPart(last) && /^(output-|approval-responded)/.test(last.state);
  const shown: any = said(sent).at(-1);
  return Boolean(isEnded && shown?.toolCallId === last.toolCallId && shown.state === last.state);
}

function isCurrent({ metadata, parts, inserted_at }: Message): boolean {
  const ageMs = Date.now() - Date.parse(inserted_at);
  if (metadata[MARK]) return ageMs < ABANDONED_MS;
  // Only answers of the AI SDK begin with this part.
  return parts[0]?.type === "step-start" && ageMs < COMPLETED_MS;
}
