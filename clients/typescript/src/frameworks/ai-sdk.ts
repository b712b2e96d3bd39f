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
  createUIMessageStream,
  generateId,
  isToolUIPart,
  type ModelMessage,
  type ToolSet,
  toUIMessageStream,
  type UIMessage,
  type UIMessageChunk,
  type UIMessageStreamOptions,
} from "ai";
import type { Context } from "../context.js";
import type { Cue } from "../cue.js";
import { Conflict } from "../errors.js";
import { AnswerError, failureOf } from "../failures.js";
import { checkOptions } from "../options.js";
import type { Step as TurnStep, TurnCalls } from "../turn-calls.js";
import type { Takeover } from "../takeovers.js";
import { inAnswerSpan } from "../tracing.js";
import { admit, Refused } from "./admission.js";
import { COMMON_OPTIONS, type CommonOptions } from "./answer-options.js";
import { AnswerStream, type Chunks, openStream, type Writer } from "./answer-stream.js";
import { AppChanges } from "./app-changes.js";
import { Approvals, checkSettings, judgedNames } from "./approvals.js";
import { begin, type Beginning, firstWindow } from "./beginning.js";
import { withoutUsedApprovals, withStepStarts } from "./bridges.js";
import { withCall } from "./calls.js";
import { BLANK_PARTS } from "./draft.js";
import { ErrorMasks } from "./error-masks.js";
import { approvedIds, markOf, UNRECEIVED, without } from "./forms.js";
import { lastChunk } from "./forwarding.js";
import { chunksResponse, endsSoon } from "./keep-alive.js";
import { ENDING, MARKS, OUTCOMES } from "./marks.js";
import { toModelMessages, withOutputsOnce } from "./model-outputs.js";
import { HANDED_OVER, type Position, relayChunks } from "./relay.js";
import { isFromPage, type PageBody } from "./requests.js";
import { definitionsOf, type Step, type StepInput } from "./steps.js";
import { ToolRuns } from "./tool-runs.js";
import type { EndedCall } from "./usage.js";
import { VERDICT_WAIT_MS, withdrawnChunks } from "./withdrawals.js";
import { AnswerWriter, type Begun } from "./writer.js";

export type { Answer } from "./answer-options.js";
export type { Writer } from "./answer-stream.js";
export { withFinishReason } from "./bridges.js";
export type { UserMessage } from "./checks.js";
export { follow, type FollowRouteOptions, resume, stop } from "./follow.js";
export { followList, type ListRouteOptions } from "./follow-list.js";
export type { ChatPage, LoadOptions, Stored, Tree } from "./history.js";
export { load, loadInfo, loadPage, loadTree } from "./history.js";
export { openChat } from "./owners.js";
export type { Passage } from "./passages.js";
export { type WindowHooks, withWindow } from "./steps.js";

/** The request body of `useChat`: a single `message`, or `messages`, of which the last is used. */
export type ChatRequest = PageBody<UIMessage>;

const WINDOW = { format: "ai-sdk" } as const;

/** The options of `respond`, including the SDK's stream options such as `sendSources`. */
export type AnswerOptions<TOOLS extends ToolSet = ToolSet> = Omit<
  UIMessageStreamOptions<UIMessage>,
  "originalMessages"
> &
  CommonOptions & {
    /**
     * Whether a tool's exception is only logged, and kept from the page and the model. By default it
     * is, unless you give `onError`, or it is a `ToolError`.
     */
    redactToolErrors?: boolean | undefined;
    /**
     * The model's tools. They count against the budget, and their `toModelOutput` also applies to the
     * results of earlier turns. Each asks the node before it runs, so that no call starts twice. For
     * tools that write data parts, give a function of the writer.
     */
    tools?: TOOLS | ((writer: Writer) => TOOLS);
    /**
     * Whether the model reads a follow-up after its next tool call, and answers it too. Only `guard`
     * gets that question, and your callback does not. By default it waits.
     */
    steer?: boolean;
    /**
     * The tools whose result is the answer, as with `stopWhen: hasToolCall(…)`. An answer that ends
     * after any other call has the ending `step_limit`, because its model has not read the result.
     */
    finalTools?: readonly string[];
  };

const OWN_OPTIONS = [
  ...COMMON_OPTIONS,
  "tools",
  "steer",
  "finalTools",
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
  /**
   * Stops the model when `stop`, an edit or `regenerate` ends the answer. If calls are running that
   * are not among `tools`, as in a framework, it first waits for them, for at most 30 seconds.
   */
  abortSignal: AbortSignal;
  /** Gives each step of an answer its window. Your own `prepareStep` has to call it. */
  prepareStep: (step: Step) => Promise<StepInput>;
  /**
   * Takes a call's usage before its tools run. It has the SDK's older name, so that it does not
   * replace your own `onLanguageModelCallEnd`, which should call it.
   */
  experimental_onLanguageModelCallEnd: (call: EndedCall) => void;
}

/**
 * Store the question from `useChat`, call the model, and stream the answer while storing it with
 * its usage. The answer continues even if the page is closed. A question that arrives during it
 * waits, and one call of the model answers the waiting questions of one sender. A repeated request
 * gets the same answer. An edit or `regenerate` starts a branch.
 *
 * The response is 400 unless the request has a user's message or a stored answer, 409 for a
 * question that is hidden or somebody else's, or whose id has other words already, 413 for one that
 * is too large, 429 if one of `limits` is used up, and 503 after `Store.close`.
 *
 * @param chat - A handle of `openChat`. With any other, give the option `owner`, or check yourself
 *   who may use it.
 * @param request - The JSON body that `useChat` has sent, a `Cue`, or a `Takeover`. For the last
 *   two, a refusal is thrown, because no page reads its status.
 * @param ask - Calls the model: `(window) => streamText({ model, ...window })`. Its second
 *   argument writes data parts. It may also return the result of `createUIMessageStream`, or merge
 *   the model's stream into the writer and return nothing.
 * @returns The stream of UI messages that `useChat` reads. A takeover has no page, and gets 204.
 * @throws `Busy` if a `Cue` has waited for too long. Nothing was stored.
 * @throws `TypeError` if `owner` is no id, or if the chat has a tool that needs an approval and is
 *   not among `tools`.
 */
export async function respond<TOOLS extends ToolSet = {}>(
  chat: Context,
  request: ChatRequest | Cue | Takeover,
  ask: Ask<TOOLS>,
  options: AnswerOptions<TOOLS> = {},
): Promise<Response> {
  checkOptions(options, [...OWN_OPTIONS, ...STREAM_OPTIONS]);
  const admitted = await admit(chat, request, options, (chat) =>
    start(chat, request, ask, options),
  );
  if (admitted instanceof Refused) return admitted.response;
  if (chat.shared.worker.takeovers.has(request)) return new Response(null, { status: 204 });
  return chunksResponse(admitted.stream, admitted.waits);
}

/** Begin the turn. The answer is written here, or else it comes from the node. */
async function start<TOOLS extends ToolSet>(
  chat: Context,
  request: ChatRequest | Cue | Takeover,
  ask: Ask<TOOLS>,
  options: AnswerOptions<TOOLS>,
): Promise<Answering> {
  const own = new AnswerStream(new ToolRuns(), new ErrorMasks(options));
  const tools = typeof options.tools === "function" ? options.tools(own.writer) : options.tools;
  checkSettings(chat, tools);
  const context = withCall(chat, { tools: await definitionsOf(tools) });
  const id = (options.generateMessageId ?? generateId)();
  const fields = {
    answer: { id, role: "assistant", parts: BLANK_PARTS },
    follow: true,
    may_need_approval: judgedNames(tools),
  };
  const driver = {
    context,
    read: WINDOW,
    ...WINDOW,
    steers: options.steer ?? false,
    fields,
    tools,
  };
  const beginning = await begin(chat, request, options, driver);
  const { turn, first } = beginning;
  const isTakeover = chat.shared.worker.takeovers.has(request);

  const answer = async (step: TurnStep): Promise<Answering> => {
    const position = isTakeover ? undefined : first.position;
    if (!step.token) return { stream: await followed(context, position) };
    return inAnswerSpan(turn, async () => {
      const window = await firstWindow(beginning, step, WINDOW).catch((error) => {
        if (!(error instanceof AnswerError)) throw error;
        return error;
      });
      if (!window || window instanceof AnswerError) return { stream: endedEarly(turn, window) };
      const begun = begunAt(beginning, step, window, id, isTakeover);
      return callModel(begun, ask, own, { ...options, tools }, !isTakeover);
    });
  };
  if (first.state !== "waiting" || isTakeover) {
    const answering = answer(first);
    // The app's guard, search or callback may outlast a proxy's timeout.
    const isLate = isFromPage(chat, request) && !(await endsSoon(answering));
    return isLate
      ? begunEarly(answering, own.masks)
      : { waits: !first.token, ...(await answering) };
  }

  // The question is stored, so the response begins now. The wait may outlast any proxy's timeout.
  const answering = beginning.wait(first, true).then(
    async (step): Promise<Answering> =>
      step.state === "waiting" ? { stream: streamOf(HANDED_OVER) } : answer(step),
    async (error): Promise<Answering> => {
      if (!(error instanceof Conflict)) throw error;
      return { stream: await followed(context, undefined) }; // The chat was cleared or deleted.
    },
  );
  return begunEarly(answering, own.masks);
}

/** Give the page a stream before its answer has one. An exception becomes a chunk. */
function begunEarly(answering: Promise<Answering>, masks: ErrorMasks): Answering {
  const page = openStream(masks.onError);
  page.close(answering.then(({ stream }) => page.writer.merge(stream)));
  return { stream: page.chunks, stored: answering.then(({ stored }) => stored), waits: true };
}

type Ask<TOOLS extends ToolSet> = (
  input: ModelInput<TOOLS>,
  writer: Writer,
) => Asked | void | Promise<Asked | void>;

/** The chunks for the page. `stored` resolves when this request has nothing more to write. */
interface Answering {
  stream: Chunks;
  stored?: Promise<void>;
  /** Whether the first chunk may be late, as when it depends on another worker. */
  waits?: boolean;
}

/** Call the model through `ask`, and store its answer in the background. */
async function callModel<TOOLS extends ToolSet>(
  begun: Begun,
  ask: Ask<TOOLS>,
  own: AnswerStream,
  options: AnswerOptions<TOOLS> & { tools?: TOOLS },
  hasPage: boolean,
): Promise<Answering> {
  const { turn, answer, window, approvals } = begun;
  const tools = withOutputsOnce(approvals.applied(options.tools));
  const { runs, masks } = own;
  const writer = new AnswerWriter(begun, tools, runs, masks, options.finalTools);
  writer.hasPage = hasPage;
  const start = (id: string) => writer.calls.start(id);
  const noteError = (error: unknown) => void masks.noteVerdict(error);
  const hooks = { start, noteError, write: own.writer.write, signal: writer.signal };
  const masksErrors = options.redactToolErrors ?? !options.onError;
  const chunks = own.read(approvedIds(answer));
  const guarded = tools && { tools: runs.guarded(tools, hooks, masksErrors) };

  /** Call `ask`. It resolves when the model's stream is merged. */
  const askWith = async (window: Begun["window"], isFirst: boolean) => {
    const stored = withoutUsedApprovals(window.messages);
    const messages = await toModelMessages(turn.context, window, tools, stored);
    const changes = new AppChanges(messages);
    const input: ModelInput<TOOLS> = {
      messages,
      ...guarded,
      allowSystemInMessages: true,
      abortSignal: runs.unguarded.signal,
      prepareStep: (step) => writer.stepInput(step, changes),
      experimental_onLanguageModelCallEnd: (call) => writer.noteCall(call),
    };
    if (isFirst) await writer.calls.startApproved();
    // A callback that has merged a stream may go on, for example to wait for a title.
    await new Promise<void>((started, failed) => {
      if (writer.signal.aborted) return started(own.close());
      writer.signal.addEventListener("abort", () => started()); // `ask` may hang.
      let hasMerged = false;
      const merge: Writer["merge"] = (stream) => {
        hasMerged = true;
        own.writer.merge(stream);
        started();
      };
      const asking = Promise.resolve(ask(input, { ...own.writer, merge })).then((asked) => {
        if (asked || !hasMerged) own.mergeOwn(toChunks(asked, writer, answer, masks, options));
        started();
      });
      asking.catch(failed);
      if (isFirst) own.close(asking);
      else own.keepOpen(asking);
    });
  };
  try {
    approvals.checkWindow((window.request as { tools?: object }).tools, tools);
    const first = await writer.windowWith(options.passages, begun.query);
    if (!first && !writer.signal.aborted)
      throw new Error("The store has no window for the answer.");
    own.setSources(writer.sources);
    own.onRefusal = async (refusal) => {
      if (!writer.mayAskAgain(own.stepCount, refusal)) return false;
      const next = await writer.windowAfterRefusal(refusal);
      if (!next) return false;
      own.setSources(writer.sources);
      writer.noteAskedAgain();
      await askWith(next, false);
      return true;
    };
    await askWith(first ?? window, true);
  } catch (thrown) {
    const error = masks.noteVerdict(thrown) ?? thrown;
    await writer.finish("failed", failureOf(error)); // So the next try need not wait for this one.
    if (!(error instanceof AnswerError)) throw error;
    return { stream: streamOf([{ type: "error", errorText: error.message }]) };
  }
  // The answer goes on if the page is closed. Its stream ends when all of it is stored.
  let page!: ReadableStreamDefaultController<UIMessageChunk>;
  const stream = new ReadableStream<UIMessageChunk>({
    start: (controller) => void (page = controller),
    cancel: () => void (writer.hasPage = false),
  });
  const show = (chunk: UIMessageChunk) => writer.hasPage && page.enqueue(chunk);
  const close = () => {
    if (writer.hasPage) page.close();
    writer.hasPage = false;
  };
  const tell = async () => {
    const timer = setTimeout(close, VERDICT_WAIT_MS);
    await writer.report(begun.shownId, options.onAnswer, (reason) =>
      withdrawnChunks(reason).forEach(show),
    );
    clearTimeout(timer);
    close();
    await writer.pass();
  };
  turn.isJudged = Boolean(options.onAnswer);
  const stored = writer
    .write(chunks, show)
    .then(() => Promise.all([tell(), writer.storeLateResults()]))
    .then(() => writer.withdraw()) // A tool that has outlived the answer may object too.
    .finally(close);
  return { stream, stored };
}

/** The result of `streamText` or of an agent's `stream`, or a stream of UI messages. */
type Asked =
  Pick<Parameters<typeof toUIMessageStream>[0], "stream"> | ReadableStream<UIMessageChunk>;

function toChunks(
  asked: Asked | void,
  writer: AnswerWriter,
  answer: UIMessage,
  { onError }: ErrorMasks,
  options: AnswerOptions & { tools?: ToolSet },
): ReadableStream<UIMessageChunk> {
  if (asked && "getReader" in asked) {
    const unused = STREAM_OPTIONS.find((name) => Reflect.get(options, name) !== undefined);
    if (unused)
      throw new TypeError(`Give ${unused} to your own stream of UI messages, not to respond.`);
    return withStepStarts(asked);
  }
  const stream = asked && asked.stream;
  if (!stream)
    throw new TypeError("Return the result of streamText or of createUIMessageStream to respond.");
  // Without the app's `onError`, the masks tell a tool's exception from a refusal of the SDK.
  const redactToolErrors = Boolean(options.onError) && options.redactToolErrors !== false;
  const masking = { onError, redactToolErrors }; // The types of the AI SDK 7.0 lack the second.
  return toUIMessageStream({
    ...options,
    ...masking,
    stream: writer.counted(stream),
    originalMessages: [answer],
    generateMessageId: () => answer.id,
  });
}

/** Return where the answer of a turn goes on. */
function begunAt(
  { turn, checks, shown }: Beginning,
  step: TurnStep,
  window: Begun["window"],
  id: string,
  isTakeover: boolean,
): Begun {
  const { parts = [], metadata, usage } = step.draft ?? {};
  const draft = { id: shown?.id ?? id, role: "assistant", parts, metadata } as UIMessage;
  // The outcomes belong to the parts, which each save has again.
  const answer = without(draft, UNRECEIVED, ...MARKS.filter((name) => name !== OUTCOMES));
  // The window shows denied calls as finished. Undo that, because the browser is only told if the
  // SDK finishes them itself. The window also renames a call that has an earlier one's id, but the
  // call has to run under the id that the node and the page know.
  const decided = answer.parts
    .filter(isToolUIPart)
    .filter(({ state }) => state === "approval-responded");
  const inWindow: any[] = window.messages.at(-1)?.parts ?? [];
  for (const { approval, state, toolCallId } of decided) {
    const part = inWindow.findLast((each) => each.approval && each.approval.id === approval?.id);
    if (!part) continue;
    Object.assign(part, { state, toolCallId });
    // A framework may find its paused run by the id that it has given the approval, as Mastra does.
    part.approval.id = part.approval.originalId ?? part.approval.id;
  }
  const earlier = step.chunks as UIMessageChunk[] | undefined;
  // The draft of a takeover keeps the id that another worker gave it.
  const draftId = step.draft || isTakeover ? step.draft?.id : id;
  const hadEnding = Boolean(shown && markOf(shown, ENDING));
  const approvals = new Approvals(turn.context, step.needs_approval);
  // A page knows an answer by its first step, also after a retry or a takeover.
  const shownId = shown?.id ?? step.messages[0]?.id ?? draftId ?? `seq-${step.seq}`;
  return {
    turn,
    checks,
    read: WINDOW,
    answer,
    shownId,
    draftId,
    window,
    usage,
    earlier,
    hadEnding,
    approvals,
    query: step.query,
  };
}

/** Return the chunks for the page of a turn that has ended before its first window. */
function endedEarly(turn: TurnCalls, error: AnswerError | undefined): Chunks {
  const errorText = error?.message ?? turn.withdrawal;
  if (errorText !== undefined) return streamOf([{ type: "error", errorText }]);
  return streamOf([lastChunk(turn.state === "stopped" ? "stopped" : "abandoned")]);
}

/** Stream the answer that another worker is writing, or has written. */
async function followed(chat: Context, position: Position | undefined): Promise<Chunks> {
  const chunks = position && (await relayChunks(chat, position));
  return chunks ?? streamOf([{ type: "finish", finishReason: "interrupted" }]);
}

function streamOf(chunks: UIMessageChunk[]): Chunks {
  return createUIMessageStream({ execute: ({ writer }) => chunks.forEach(writer.write) });
}
