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
import type { Context } from "../context.js";
import { Conflict, ContextStoreError, Deleted, NotFound, TooLarge } from "../errors.js";
import { checkOptions } from "../options.js";
import { type Step as TurnStep, TurnCalls } from "../turn-calls.js";
import { BadRequest, continued, parseQuestion } from "./browser.js";
import { withCall } from "./calls.js";
import {
  ENDING,
  lastCalls,
  markOf,
  OF_TURN,
  storable,
  STORED,
  UNFINISHED,
  without,
} from "./forms.js";
import { findChat } from "./history.js";
import { placeQuestion } from "./questions.js";
import { replayed } from "./resume.js";
import { definitionsOf, type Step, type StepInput } from "./steps.js";
import { ToolRuns } from "./tool-runs.js";
import { AnswerWriter, type Begun } from "./writer.js";

export { type ChatPage, follow, type FollowRouteOptions, loadPage } from "./follow.js";
export { load, loadInfo, type LoadOptions, loadTree, type Stored, type Tree } from "./history.js";
export { openChat } from "./owners.js";
export { resume } from "./resume.js";
export { type WindowHooks, withWindow } from "./steps.js";

/** Maximum attempts to continue an answer while other writes keep changing the version. */
const ATTEMPTS_MAX = 10;
/** The time between two comments in a response that waits, so that no proxy takes it for dead. */
const KEEP_ALIVE_MS = 10_000;
const WINDOW = { format: "ai-sdk" } as const;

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
   * results of earlier turns. Each asks the node before it runs, so that no call starts twice. For tools that write data parts, give a function of the writer.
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
  /** With `stop`, a new question stops the answer that is being written instead of waiting. */
  ifBusy?: "wait" | "stop";
  /** The answer fails if a tool, or the next chunk, takes longer than this. By default 600,000. */
  answerMs?: number;
};

/** Adds data parts and other chunks to the answer, as in the SDK's `createUIMessageStream`. */
export type Writer = UIMessageStreamWriter<any>;

const OWN_OPTIONS = [
  "tools",
  "branches",
  "ifBusy",
  "answerMs",
  "waitUntil",
  "generateMessageId",
  "onError",
] as const;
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
 * its usage. The answer continues even if the page is closed. A question that arrives during it
 * waits, and one call of the model answers all that have waited. A repeated request gets the same
 * answer. An edit or `regenerate` starts a branch.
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
  ask: Ask<TOOLS>,
  options: AnswerOptions<TOOLS> = {},
): Promise<Response> {
  checkOptions(options, [...OWN_OPTIONS, ...STREAM_OPTIONS]);
  const own = openStream(options.onError);
  const tools = typeof options.tools === "function" ? options.tools(own.writer) : options.tools;
  const context = withCall(chat, { tools: await definitionsOf(tools) });
  const turn = new TurnCalls(context, options.answerMs ?? 600_000, true);
  const answer = async (begun: Begun | Chunks): Promise<Answering> =>
    "answer" in begun ? callModel(turn, begun, ask, own, { ...options, tools }) : { stream: begun };
  let begun: Begun | Chunks | Waiting;
  try {
    begun = await begin(turn, request, tools, options);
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
  if (typeof begun !== "function") {
    const { stream, stored } = await answer(begun);
    if (stored) options.waitUntil?.(stored);
    return createUIMessageStreamResponse({ stream });
  }
  // The question is stored, so the response begins now. The wait may outlast any proxy's timeout.
  const answering = begun().then(answer);
  const page = openStream(options.onError);
  page.close(answering.then(({ stream }) => page.writer.merge(stream)));
  options.waitUntil?.(answering.then(({ stored }) => stored).catch(() => {}));
  return createUIMessageStreamResponse({ stream: page.chunks, keepAliveMs: KEEP_ALIVE_MS });
}

type Ask<TOOLS extends ToolSet> = (
  input: ModelInput<TOOLS>,
  writer: Writer,
) => Asked | void | Promise<Asked | void>;

type Chunks = ReadableStream<UIMessageChunk>;

/** Waits for other workers, and returns the answer to write or the replay of theirs. */
type Waiting = () => Promise<Begun | Chunks>;

/** The chunks for the page. `stored` resolves when this request has nothing more to write. */
interface Answering {
  stream: Chunks;
  stored?: Promise<void>;
}

/** Call the model through `ask`, and store its answer in the background. */
async function callModel<TOOLS extends ToolSet>(
  turn: TurnCalls<Context>,
  begun: Begun,
  ask: Ask<TOOLS>,
  { chunks, writer: parts, close }: ReturnType<typeof openStream>,
  options: AnswerOptions<TOOLS> & { tools?: TOOLS },
): Promise<Answering> {
  const { answer, window } = begun;
  const { tools } = options;
  const runs = new ToolRuns();
  const writer = new AnswerWriter(turn, begun, tools, runs);
  const hooks = { start: (id: string) => writer.startCall(id), write: parts.write };
  try {
    const input: ModelInput<TOOLS> = {
      messages: await convertToModelMessages(window.messages, { tools }),
      ...(tools && { tools: runs.guarded(tools, hooks) }),
      allowSystemInMessages: true,
      abortSignal: writer.signal,
      prepareStep: (step) => writer.stepInput(step),
    };
    // A callback that has merged a stream may go on, for example to wait for a title.
    await new Promise<void>((started, failed) => {
      writer.signal.addEventListener("abort", () => started()); // `ask` may hang.
      let hasMerged = false;
      const merge: Writer["merge"] = (stream) => (
        (hasMerged = true),
        parts.merge(stream),
        started()
      );
      const asking = Promise.resolve(ask(input, { ...parts, merge })).then((asked) => {
        if (asked || !hasMerged) merge(toChunks(asked, writer, answer, options));
      });
      asking.catch(failed);
      close(asking);
    });
  } catch (error) {
    await writer.finish("failed"); // So the next try need not wait for this one.
    throw error;
  }
  // The answer goes on if the page is closed. Its stream ends when all of it is stored.
  let page!: ReadableStreamDefaultController<UIMessageChunk>;
  const stream = new ReadableStream<UIMessageChunk>({
    start: (controller) => void (page = controller),
    cancel: () => void (writer.hasPage = false),
  });
  const written = writer
    .write(chunks, (chunk) => writer.hasPage && page.enqueue(chunk))
    .finally(() => writer.hasPage && page.close());
  return { stream, stored: written.then(() => writer.storeLateResults()) };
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

/** Store the browser's message. Returns the answer to write, or the replay of another worker's. */
async function begin(
  turn: TurnCalls<Context>,
  { messages, message = messages?.at(-1), trigger, messageId }: ChatRequest,
  tools: ToolSet | undefined,
  { branches, ifBusy, generateMessageId = generateId }: AnswerOptions,
): Promise<Begun | Chunks | Waiting> {
  const chat = turn.context;
  if (!message) throw new TypeError("The request has no message. Give respond what useChat sent.");
  if (!message.id || typeof message.id !== "string" || !Array.isArray(message.parts)) {
    throw new BadRequest("A message needs an id and parts.");
  }
  if (message.role === "assistant") return beginAgain(turn, message, tools);
  const question = without(
    parseQuestion(message),
    UNFINISHED,
    ENDING,
    ...OF_TURN,
    STORED,
    "marker",
  );
  const isAgain = trigger === "regenerate-message";
  const placed = await placeQuestion(chat, question, {
    isAgain,
    isEdit: !isAgain && messageId === question.id,
    path: branches ? messages?.slice(0, -1).map((each) => each?.id) : undefined,
  });

  const answer: UIMessage = { id: generateMessageId(), role: "assistant", parts: [] };
  const body = { answer: storable(answer), follow: true, hold_calls: true };
  const query = { create: true, ...WINDOW };
  const first = await turn.begin({ ...placed, ...body, if_busy: ifBusy }, query, WINDOW);
  const outcome = async (step: TurnStep) => {
    if (!step.token) return replayOf(chat, step);
    // A retry goes on after the steps that have finished.
    const parts = (step.draft?.parts ?? []) as UIMessage["parts"];
    const window = await windowOf(turn, step);
    const tokens = step.draft?.token_count;
    return { answer: { ...answer, parts }, window, tokens, isRetry: parts.length > 0 };
  };
  if (first.state !== "waiting" && (first.state !== "running" || first.seq)) return outcome(first);
  const again = { question: "message" in placed ? placed.message.id : placed.question, ...body };
  return () =>
    turn.wait(first, again, WINDOW).then(outcome, (error) => {
      if (!(error instanceof Conflict)) throw error;
      return replayed(chat, undefined); // The chat was cleared or deleted during the wait.
    });
}

/** Return the window of a turn that this request has begun. If that fails, so does the turn. */
async function windowOf(turn: TurnCalls<Context>, step: TurnStep): Promise<Begun["window"]> {
  try {
    return step.window ?? (await turn.context.window("ai-sdk"));
  } catch (error) {
    await turn.write({ ending: "failed" }).catch(() => turn.leave());
    throw error;
  }
}

/** Stream the answer that another worker is writing, or has written. */
async function replayOf(chat: Context, { seq, messages }: TurnStep): Promise<Chunks> {
  const range = { limit: 1, branch: "all", media: "reference" } as const;
  const found = seq ? (await chat.page({ ...range, afterSeq: seq - 1 })).messages : messages;
  return replayed(chat, found.at(-1));
}

/** Continue the newest answer with the approvals and tool results that the browser has added. */
async function beginAgain(
  turn: TurnCalls<Context>,
  sent: UIMessage,
  tools: ToolSet | undefined,
  attempt = 1,
): Promise<Begun | Chunks> {
  const chat = turn.context;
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
    const answer = without(next ?? stored, ENDING, ...OF_TURN);
    const { usage, token_count: tokens } = (await chat.page(options)).messages[0] ?? {};
    const body = {
      question: answer.id,
      answer,
      if_version: before.version,
      follow: true,
      hold_calls: true,
    };
    const step = await turn.begin(body, WINDOW, WINDOW).catch((error) => {
      if (error.code !== "version_conflict") throw error;
      if (attempt === ATTEMPTS_MAX) throw new Conflict("The chat is busy. Try again.");
    });
    // If another request has continued this answer, the next attempt sees that.
    if (!step) return beginAgain(turn, sent, tools, attempt + 1);
    if (step.token) {
      const window = await windowOf(turn, step);
      // The window shows denied calls as finished. Undo that, because the browser is only told if
      // the SDK finishes them itself.
      const decided = answer.parts
        .filter(isToolUIPart)
        .filter(({ state }) => state === "approval-responded");
      for (const part of window.messages.at(-1)?.parts ?? []) {
        if (decided.some(({ toolCallId }) => toolCallId === part.toolCallId))
          part.state = "approval-responded";
      }
      return { answer, tokens, window, usage, hadEnding: Boolean(markOf(sent, ENDING)) };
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
 * Stop the answer that is being written and the questions that wait, as for a stop button. The text
 * so far is kept, and every open tab sees the answer end.
 *
 * @param options - `turn` is the id of a question, to stop only the turn that answers it.
 */
export async function stop(chat: Context, options: { turn?: string } = {}): Promise<Response> {
  await chat.stop(options).catch((error) => {
    if (!(error instanceof NotFound || error instanceof Deleted)) throw error;
  });
  return new Response(null, { status: 204 });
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
