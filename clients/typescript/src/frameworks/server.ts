/**
 * A chat's routes for an app that calls its model with the provider's own SDK:
 *
 *     export async function POST(request) {
 *       const chat = store.context("chat-42", { model });
 *       return respond(chat, await request.json(), (window, { signal }) =>
 *         openai.chat.completions.create({ model, stream: true, ...window.request }, { signal }),
 *       );
 *     }
 *
 * Nothing that this module loads imports another package.
 */

import type { Context } from "../context.js";
import type { Cue } from "../cue.js";
import type { Ending } from "../endings.js";
import { Conflict } from "../errors.js";
import { failureOf, verdictIn, Withdrawn } from "../failures.js";
import { checkOptions } from "../options.js";
import type { Takeover } from "../takeovers.js";
import { inAnswerSpan } from "../tracing.js";
import type { Step } from "../turn-calls.js";
import type { Format, Window } from "../window.js";
import { admit, Refused } from "./admission.js";
import { type Answer, COMMON_OPTIONS, type CommonOptions } from "./answer-options.js";
import type { AnswerTurn } from "./answer-turn.js";
import { begin, type Beginning, firstWindow } from "./beginning.js";
import { chunksResponse } from "./keep-alive.js";
import type { Decision, Question } from "./question.js";
import { lazyChunks } from "./relay.js";
import type { Asking, PageBody } from "./requests.js";
import { type Job, SdkWriter } from "./sdk-writer.js";
import type { Call, NeedsApproval, RunTool } from "./tool-calls.js";
import { describe } from "./turn-writer.js";
import { VERDICT_WAIT_MS, withdrawnChunks } from "./withdrawals.js";

export type { Answer } from "./answer-options.js";
export type { UserMessage } from "./checks.js";
export { follow, type FollowRouteOptions, resume, stop } from "./follow.js";
export { followList, type ListRouteOptions } from "./follow-list.js";
export { openChat } from "./owners.js";
export type { Passage } from "./passages.js";
export { Decision, Question, type QuestionOptions } from "./question.js";
export type { PageBody as ChatRequest } from "./requests.js";
export type { Call as ToolCall } from "./tool-calls.js";

const OPTIONS = [
  ...COMMON_OPTIONS,
  "format",
  "runTool",
  "needsApproval",
  "steer",
  "stepsMax",
] as const;

/**
 * Calls the model. It returns a stream of OpenAI's, Anthropic's or Gemini's SDK, a whole response of
 * any SDK, or a text. For any other stream, it yields strings and then the whole response.
 */
export type Ask<F extends Format = "openai"> = (
  window: Window<F>,
  options: { signal: AbortSignal },
) => object | string | PromiseLike<object | string>;

/** The options of `respond`. */
export interface AnswerOptions<F extends Format = "openai"> extends CommonOptions {
  /** The format of the window that `ask` gets, by default `openai`. */
  format?: F;
  /**
   * Runs one of the model's calls, and returns its output as text, JSON or an MCP result. It never
   * gets a call twice. Calls run one after the other, and those of tools with `readOnly` together.
   * If it throws, the model reads that the call has failed, or the text of a `ToolError`.
   */
  runTool?: RunTool;
  /**
   * The names of the tools that a person has to approve, or a function that says so for a call. The
   * answer pauses there. A tool's definition can say this too, and the chat remembers it.
   */
  needsApproval?: NeedsApproval;
  /**
   * Whether the model reads a follow-up after its next tool call, and answers it too, as it does by
   * default. Otherwise the follow-up waits for an answer of its own.
   */
  steer?: boolean;
  /** How often the model may be called before the answer ends as `step_limit`, by default 25. */
  stepsMax?: number;
}

/** How a question was answered. */
export interface Result extends Omit<Answer, "ending"> {
  /** Undefined if the answer is paused at a tool call, until a person has decided. */
  ending: Ending | undefined;
  /** Whether this call has written the answer. A bot should send only new ones. */
  isNew: boolean;
  /** Why the answer has failed in this call, or the `Withdrawn` that has taken it back. */
  error?: unknown;
  /** If the answer is paused: the calls that wait for a `Decision`. */
  undecided: Call[];
}

/** The response for a page. Its body is the answer as `useChat` reads it, and need not be read. */
export interface Reply extends Response {
  /** The seq of the stored question. It is 0 if nothing was stored. */
  questionSeq: number;
  /** Wait until the answer has ended or is paused. It throws if the request was refused. */
  result(): Promise<Result>;
}

/**
 * Store a question, and answer it in the background. This returns once the question is stored, and
 * the answer goes on if the page is closed. A question that arrives during an answer waits, and a
 * repeated one gets the same answer.
 *
 * For a page's request, the status is 400 unless it has a user's message or a stored answer, 404
 * for a chat that is not that of `owner`, 409 for a question that is hidden or somebody
 * else's, or whose id has other words already, 413 for one that is too large, 429 if one of `limits`
 * is used up, and 503 after `Store.close`. For any other request, these errors are thrown.
 *
 * @param chat - A handle of `openChat`. With any other, give the option `owner`, or check yourself
 *   who may use it.
 * @param request - The JSON that a `LivePage` or `useChat` has posted, a `Question`, one `Decision`
 *   or a list of them, a `Cue`, or a `Takeover`.
 * @param ask - Calls the model, once for each step. If it throws, the error is logged, and the
 *   answer is `failed`. If the provider has refused the window, it may get another one.
 * @throws `Busy` if a `Cue` has waited for too long. Nothing was stored.
 * @throws `TypeError` if `owner` is no id.
 */
export async function respond<F extends Format = "openai">(
  chat: Context,
  request: PageBody | Question | Decision | readonly Decision[] | Cue | Takeover,
  ask: Ask<F>,
  options: AnswerOptions<F> = {},
): Promise<Reply> {
  checkOptions(options, OPTIONS);
  const job = jobOf(ask, options);
  const admitted = await admit(chat, request, options, (chat) =>
    start(chat, request, job, options),
  );
  if (admitted instanceof Refused) {
    const result = () => Promise.reject(admitted.error);
    return Object.assign(admitted.response, { questionSeq: 0, result });
  }
  const { chunks, questionSeq, stored } = admitted;
  // The usage may take a request, which only a caller who wants it should pay.
  let described: Promise<Result> | undefined;
  const result = () => (described ??= stored.then((describe) => describe()));
  return Object.assign(chunksResponse(chunks, true), { questionSeq, result });
}

/** What a call knows about its answer without reading the stored messages. */
type Outcome = Pick<Result, "text" | "ending" | "isNew" | "error">;

function jobOf(ask: Job["ask"], options: AnswerOptions<Format>): Job {
  const { runTool, needsApproval, passages, stepsMax = 25 } = options;
  if (typeof ask !== "function")
    throw new TypeError("Give respond a function that calls the model.");
  if (runTool !== undefined && typeof runTool !== "function")
    throw new TypeError("runTool must be a function, which gets each call.");
  if (needsApproval && typeof needsApproval !== "function" && !Array.isArray(needsApproval))
    throw new TypeError("needsApproval must be a list of tool names, or a function.");
  if (needsApproval && !runTool) throw new TypeError("needsApproval needs the option runTool.");
  if (!Number.isInteger(stepsMax) || stepsMax < 1)
    throw new TypeError("stepsMax must be a positive integer.");
  return { ask, runTool, needsApproval, passages, stepsMax };
}

async function start(chat: Context, request: Asking, job: Job, options: AnswerOptions<Format>) {
  const { needsApproval } = job;
  const fields =
    typeof needsApproval === "function"
      ? { may_need_approval: true }
      : { needs_approval: needsApproval };
  const read = { format: options.format ?? "openai" };
  const context = chat.forCall({});
  const driver = { context, read, steers: options.steer ?? true, fields };
  const beginning = await begin(chat, request, options, driver);
  const { turn, first } = beginning;
  // A page that followed a dead writer's answer would only be told to try again.
  const heard = first.silent ? beginning.wait(first, true) : Promise.resolve(first);
  const stored = heard
    .then((step) => beginning.wait(step))
    .then(async (step) => {
      if (!step.token) return () => resultOf(turn, step, reported(step));
      const answer = async () => ({ stored: write(beginning, step, read, job, options) });
      const outcome = await (await inAnswerSpan(turn, answer)).stored;
      return () => resultOf(turn, step, outcome);
    })
    .catch((error) => () => resultOf(turn, first, failedWait(error)));
  const questionSeq = first.question_seq ?? 0; // A greeting may come too late.
  const position = first.position ?? { seq: questionSeq };
  const ready = heard.catch(() => {}).then(() => (questionSeq ? position : undefined));
  const after = options.onAnswer && (() => verdictChunks(stored.then((describe) => describe())));
  return { stored, questionSeq, chunks: lazyChunks(context, ready, after) };
}

/** Return the chunks that take an answer off its page, if `onAnswer` objects to it in time. */
async function verdictChunks(result: Promise<Result>) {
  const error = await new Promise<unknown>((resolve) => {
    const timer = setTimeout(resolve, VERDICT_WAIT_MS);
    result.then(({ error }) => resolve(error), resolve).finally(() => clearTimeout(timer));
  });
  const verdict = verdictIn(error);
  return verdict ? withdrawnChunks(failureOf(verdict).error!) : [];
}

/** Write the answer of a turn that this request holds. */
async function write(
  beginning: Beginning,
  step: Step,
  read: { format: Format },
  job: Job,
  { onAnswer }: CommonOptions,
): Promise<Outcome> {
  const { turn, checks } = beginning;
  let window: Window<any> | undefined;
  try {
    window = await firstWindow(beginning, step, read);
  } catch (error) {
    if (!verdictIn(error)) console.error("contextstore: an answer has failed.", error);
    return { text: "", ending: "failed", isNew: true, error };
  }
  if (!window)
    return { ...reported({ ...turn.newest, state: turn.state }, turn.withdrawal), isNew: true };

  turn.isJudged = Boolean(onAnswer);
  const writer = new SdkWriter({ turn, checks, read, window }, step, job);
  const ending = await writer.write();
  const report = () => writer.report(idOf(turn, step), onAnswer).then(() => writer.pass());
  await Promise.all([report(), writer.storeLateResults()]);
  await writer.withdraw(); // A tool that has outlived the answer may object too.

  const { answer, cause } = writer;
  const withdrawal = verdictIn(cause) ?? (turn.withdrawal && new Withdrawn(turn.withdrawal));
  if (withdrawal) return { text: "", ending: "failed", isNew: true, error: withdrawal };
  if (turn.state === "paused") return { text: "", ending: undefined, isNew: true };
  // After a handover, the worker that finishes the answer has the new one.
  if (!answer && ending !== "failed") return { text: "", ending: "abandoned", isNew: false };
  return { text: answer?.text ?? "", ending, isNew: true, error: cause };
}

/** Return the outcome of a turn that this worker does not write. */
function reported({ state, answer = "", withdrawn }: Step, reason = withdrawn): Outcome {
  if (reason) return { text: "", ending: "failed", isNew: false, error: new Withdrawn(reason) };
  // A worker stops waiting when it shuts down, or has lost a takeover to another.
  const isLeft = state === "waiting" || state === "running";
  const ending = isLeft ? "abandoned" : state === "paused" ? undefined : state;
  return { text: answer, ending, isNew: false };
}

function failedWait(error: unknown): Outcome {
  // The chat was cleared or deleted.
  if (error instanceof Conflict) return { text: "", ending: "stopped", isNew: false };
  console.error("contextstore: an answer has failed.", error);
  return { text: "", ending: "failed", isNew: false, error };
}

async function resultOf(turn: AnswerTurn, step: Step, outcome: Outcome): Promise<Result> {
  const undecided = (turn.state === "paused" && turn.newest.undecided) || [];
  return describe(turn, { error: undefined, ...outcome, undecided }, idOf(turn, step));
}

/** Return the id under which pages show an answer. Only a UI message has one from its start. */
function idOf(turn: AnswerTurn, { messages, draft, seq }: Step): string {
  const first = messages[0] ?? draft;
  if (first?.source?.format === "ai-sdk" && first.id) return first.id;
  const [storedSeq] = turn.billed.keys();
  return `seq-${first?.seq ?? storedSeq ?? seq ?? turn.lastSeq}`;
}
