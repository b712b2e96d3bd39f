/** Stores an answer while it grows, and gives each of its steps the window. */

import {
  convertToModelMessages,
  isToolUIPart,
  type ModelMessage,
  readUIMessageStream,
  type TextStreamPart,
  type ToolSet,
  type UIMessage,
  type UIMessageChunk,
} from "ai";
import type { Message, MessageUsage } from "../api.js";
import type { Context } from "../context.js";
import type { Ending } from "../endings.js";
import { Conflict, Unavailable } from "../errors.js";
import { warnOnce } from "../settings.js";
import type { TurnCalls, WindowRead } from "../turn-calls.js";
import type { Window } from "../window.js";
import { withCall } from "./calls.js";
import { Draft } from "./draft.js";
import { ENDING, isWaiting, lastCalls, storable, without } from "./forms.js";
import type { ToolRuns } from "./tool-runs.js";
import { chunksBetween, lastChunk } from "./replay.js";
import type { Step, StepInput } from "./steps.js";
import { type FinishedStep, withStep } from "./usage.js";

/** How long a step waits for the chunks of the step before it, which need no network. */
const STEP_WAIT_MS = 5_000;
/** Maximum size of an unmasked tool error for the model. The window's budget has not counted it. */
const ERROR_CHARACTERS_MAX = 2_000;
/** A temporary metadata field that passes the number of finished steps to `AnswerWriter`. */
const STEPS = "finishedSteps";

/** A started answer: its first form is the draft of a turn that this request holds. */
export interface Begun {
  answer: UIMessage;
  /** The size of that form, if the window has it. */
  tokens?: number;
  window: Window<"ai-sdk">;
  /**
   * The token usage of earlier steps, if the answer continues after an approval or a tool result.
   */
  usage?: MessageUsage;
  /** Whether `answer` has finished steps that the page lacks, as after a retry. */
  isRetry?: boolean;
  /** Whether the browser's copy already has an `ending`, which must then be overwritten. */
  hadEnding?: boolean;
}

type Send = (chunk: UIMessageChunk) => void;

/** Stores an answer while it grows, for everybody who follows the chat. */
export class AnswerWriter {
  /** Whether the page that has asked still reads the response. Other pages read from the node. */
  hasPage = true;

  private readonly draft: Draft;
  private newest: UIMessage;
  /** The steps that the model's stream has finished. */
  private readonly streamed: FinishedStep[] = [];
  /** The SDK's list of finished steps, used if the app returns only a stream of UI messages. */
  private listed: readonly FinishedStep[] = [];
  /** The number of steps whose parts have all arrived in `newest`. */
  private readSteps = 0;
  private window: { version: number };
  /** The answer's size in tokens at its start, and after each finished step. */
  private readonly sizes: number[];
  /** The answer's number of parts at its start, and after each finished step. */
  private readonly lengths: number[];
  /** How many of the oldest steps (entries of `sizes`) are left out to fit the budget. */
  private dropped = 0;
  /** Whether the SDK has refused a chunk, and reads no further ones. */
  private isInvalid = false;
  /** The finish reason of the whole stream of UI messages. */
  private finishReason: string | undefined;
  /** The answer as the node has stored it at its end. */
  private stored: Message | undefined;
  /** Called when `newest` has changed. */
  private readonly watchers = new Set<() => void>();
  /** The calls that want to start, and the request that they share. */
  private starting: { ids: string[]; saved: Promise<unknown> } | undefined;

  constructor(
    private readonly turn: TurnCalls<Context>,
    private readonly begun: Begun,
    private readonly tools: ToolSet | undefined,
    private readonly runs: ToolRuns,
  ) {
    const { answer, tokens = 0, window } = begun;
    [this.newest, this.window] = [answer, window];
    [this.sizes, this.lengths] = [[tokens], [answer.parts.length]];
    this.draft = new Draft(turn, answer, (form, fields, read) => this.store(form, fields, read));
  }

  /** Aborted when the answer is stopped, replaced, erased or deleted. */
  get signal(): AbortSignal {
    return this.turn.stopping.signal;
  }

  /** Pass the model's stream through, recording each step's token usage for the next save. */
  counted(stream: ReadableStream<TextStreamPart<ToolSet>>): typeof stream {
    return stream.pipeThrough(
      new TransformStream({
        transform: (part, controller) => {
          if (part.type === "finish-step") this.streamed.push(part);
          const own = this.runs.withOwnId(part);
          if (own) controller.enqueue(own);
        },
      }),
    );
  }

  /**
   * Give the same chunks to the page and to the store, so that both have the same text wherever
   * the answer ends. It resolves when the answer is stored, and never throws.
   */
  async write(chunks: ReadableStream<UIMessageChunk>, show: Send): Promise<void> {
    let kept!: ReadableStreamDefaultController<UIMessageChunk>;
    const reading = this.readForms(new ReadableStream({ start: (each) => void (kept = each) }));
    const messageId = this.newest.id;
    show({ type: "start", messageId }); // A data part before it would be a message of its own.
    if (this.begun.isRetry) {
      for (const chunk of chunksBetween({ ...this.newest, parts: [] }, this.newest)) show(chunk);
    }
    let { ending, error } = await this.forward(chunks, (chunk) => {
      show(chunk);
      // The SDK keeps a data chunk as a part, and changes it later.
      kept.enqueue({ ...chunk });
    });
    kept.close();
    await reading;
    if (this.isInvalid) ending = "failed";
    try {
      ending = await this.finish(ending);
    } catch (failure) {
      console.error("contextstore: an answer was not stored.", failure);
      [ending, error] = ["failed", { type: "error", errorText: "The answer was not stored." }];
    }
    // Send the ending first, because `useChat` reads nothing after an error.
    if (ending !== "completed" || this.begun.hadEnding) {
      show({ type: "message-metadata", messageMetadata: { [ENDING]: ending } });
    }
    // The node has given a result to each call that was still waiting.
    const waiting =
      ending === "completed" ? [] : this.newest.parts.filter(isToolUIPart).filter(isWaiting);
    for (const { toolCallId } of waiting) {
      const stored: any = this.stored?.parts.find((part) => part.toolCallId === toolCallId);
      const errorText = stored?.errorText ?? "The answer has ended before this call did.";
      show({ type: "tool-output-error", toolCallId, errorText });
    }
    if (error && ending === "failed") show(error);
    else if (ending !== "completed" && (this.signal.aborted || ending !== "length"))
      show(lastChunk(ending));
  }

  /** Pass on the chunks until they end or the answer is stopped. An error is held back. */
  private async forward(chunks: ReadableStream<UIMessageChunk>, send: Send) {
    const { signal } = this;
    const messageId = this.newest.id;
    const outcome: { ending: Ending; error?: UIMessageChunk } = { ending: "completed" };
    /** The end chunk for each open text or reasoning part, to send if the answer is stopped. */
    const ends = new Map<string, UIMessageChunk>();
    const pump = async () => {
      let hasSpoken = false;
      // After a stop the rest is still read, so that the app's callbacks run.
      for await (const chunk of chunks) {
        // A stop while the model thinks must keep all its words from the page.
        if (chunk.type === "text-start" && !hasSpoken) await this.turn.confirm();
        hasSpoken ||= chunk.type === "text-start";
        if (signal.aborted) continue;
        if (chunk.type === "finish") this.finishReason = chunk.finishReason;
        if (chunk.type === "abort") outcome.ending = "stopped";
        if (chunk.type === "error") outcome.error ??= chunk;
        else send(chunk.type === "start" ? { ...chunk, messageId } : chunk);
        noteText(ends, chunk);
      }
    };
    await new Promise<unknown>((done) => {
      pump().then(done, () => done((outcome.error ??= lastChunk("failed"))));
      if (signal.aborted) done(undefined);
      signal.addEventListener("abort", done);
    });
    let ending: Ending = outcome.error ? "failed" : outcome.ending;
    if (signal.aborted) ending = this.turn.failure ? "failed" : "stopped";
    if (this.turn.failure) console.error("contextstore: an answer has failed.", this.turn.failure);
    if (signal.aborted || ending === "stopped") ends.forEach((chunk) => send(chunk));
    return { ...outcome, ending };
  }

  private async readForms(chunks: ReadableStream<UIMessageChunk>): Promise<void> {
    const onError = (error: unknown) => {
      console.error("contextstore: an answer has an invalid chunk.", error);
      this.isInvalid = true;
    };
    const message = structuredClone(this.begun.answer);
    for await (const form of readUIMessageStream({ message, stream: withSteps(chunks), onError })) {
      this.newest = without(form, STEPS);
      this.readSteps = (form.metadata as any)?.[STEPS] ?? 0;
      this.draft.update(this.newest);
      this.watchers.forEach((watch) => watch());
    }
  }

  /** Store the final answer, and so end the turn. Returns its ending. */
  async finish(ending: Ending): Promise<Ending> {
    const { turn, newest } = this;
    await this.draft.close();
    try {
      if (turn.state === "running" && ending !== "stopped") {
        // After tool calls, the browser may ask for the next step of the same message.
        const calls = ending === "failed" ? [] : lastCalls(newest);
        const pause = ending === "completed" && calls.some(isWaiting);
        const fields = { ...(pause ? { pause } : { ending }), finish_reason: this.reasons() };
        await this.store({ ...storable(newest), open: calls.length > 0 }, fields);
      }
    } catch (error) {
      if (turn.state === "running") {
        // Without an ending, the next question would have to wait until the node gives up.
        if (!(error instanceof Unavailable)) await turn.write({ ending: "failed" }).catch(() => {});
        throw error;
      }
    } finally {
      turn.leave();
    }
    if (turn.state === "paused") return "completed";
    if (turn.state !== "running" && turn.state !== "stopped") return turn.state as Ending;
    await this.storeStopped(newest);
    return "stopped";
  }

  /** Wait for the tools that were running when the answer ended, and store their results. */
  async storeLateResults(): Promise<void> {
    const storing = this.runs.due(this.newest).map(async (due) => {
      const result = await due;
      if (result) await this.turn.writeResult(result);
    });
    for (const each of await Promise.allSettled(storing)) {
      if (each.status === "rejected")
        console.warn(`contextstore: A tool's result was not stored. ${each.reason}`);
    }
  }

  /** Store a stopped answer as its page shows it. */
  private async storeStopped(form: UIMessage): Promise<void> {
    // It stays open for the results of tools that are still running.
    const open = this.runs.due(form).length > 0;
    // Without a page, nobody has seen more text than the node has.
    const hasNews = this.hasPage || open || !this.draft.lacksOnlyText(form);
    try {
      if (hasNews) await this.store({ ...storable(form), open }, { ending: "stopped" });
      else await this.turn.write({ ending: "stopped" });
    } catch (error) {
      // After a clear or an erasure, the node takes nothing more.
      if (!(error instanceof Conflict))
        console.warn(`contextstore: The end of an answer was not stored. ${error}`);
    }
  }

  /** Get the node's word that a call may run. Throws if it must not. */
  async startCall(id: string): Promise<void> {
    const isReady = (part: any) =>
      part.toolCallId === id && part.state !== "input-streaming" && isWaiting(part);
    if (await this.until(() => this.newest.parts.some(isReady))) {
      // The calls of a step start together, so they share one save.
      const shared = (this.starting ??= { ids: [], saved: this.saveStarting() });
      shared.ids.push(id);
      if (!(await shared.saved) && !this.signal.aborted) {
        this.turn.fail(new Error("A tool was not run, because its call could not be stored."));
      }
    } else if (!this.signal.aborted) {
      warnOnce("A tool runs unrecorded, because respond does not get the model's stream.");
      await this.turn.confirm();
    }
    this.signal.throwIfAborted();
  }

  private async saveStarting(): Promise<unknown> {
    await new Promise((resolve) => setTimeout(resolve));
    const start = this.starting!.ids;
    this.starting = undefined;
    // The SDK runs tools only after a response that has ended well.
    return this.draft.flush({ start, finish_reason: "tool_calls" });
  }

  private async store(message: any, fields: Record<string, any>, read?: WindowRead) {
    const steps = this.streamed.length ? this.streamed : this.listed;
    const messages = [{ ...message, usage: steps.reduce(withStep, this.begun.usage) }];
    const start = [...(fields.start ?? []), ...this.runs.unguarded(message)];
    const body = { messages, window_version: this.window.version, ...fields, start };
    const step = await this.turn.write(body, "ai-sdk", read);
    this.stored = step.messages.at(-1) ?? this.stored;
    // The node has found that the model's response was cut, or has failed.
    if (message.open && !fields.ending && !fields.pause && step.state !== "running")
      this.turn.stopping.abort();
    return step;
  }

  /** The finish reasons of the model's last response: the provider's own, and the SDK's. */
  private reasons(): string[] {
    const last = (this.streamed.length ? this.streamed : this.listed).at(-1);
    const reasons = [last?.rawFinishReason, this.finishReason ?? last?.finishReason];
    return reasons.filter((each) => each !== undefined).map((each) => each.slice(0, 100));
  }

  /** Wait until `newest` meets a condition. Returns false on timeout, or if the answer has ended. */
  private until(condition: () => boolean): Promise<boolean> {
    return new Promise((resolve) => {
      const end = (isMet: boolean) => {
        clearTimeout(timer);
        this.watchers.delete(watch);
        this.signal.removeEventListener("abort", watch);
        resolve(isMet);
      };
      const watch = () => {
        if (this.signal.aborted) end(false);
        else if (condition()) end(true);
      };
      const timer = setTimeout(() => end(false), STEP_WAIT_MS);
      this.watchers.add(watch);
      this.signal.addEventListener("abort", watch);
      watch();
    });
  }

  /** Wait until all output before this step has arrived in `newest`. Returns false on timeout. */
  private async hasRead({ stepNumber, responseMessages }: Step): Promise<boolean> {
    // Before the first step, the SDK runs the tools that were approved.
    const lacksResults = () => !stepNumber && responseMessages.some(hasResultNotIn(this.newest));
    const hasRead = await this.until(() => this.readSteps >= stepNumber && !lacksResults());
    if (!hasRead && !this.signal.aborted) {
      warnOnce("A step gets no window, because respond does not get the model's stream.");
    }
    return hasRead;
  }

  /** Save the answer so far, and return the window as the input of the next step. */
  async stepInput(step: Step): Promise<StepInput> {
    const { stepNumber, initialInstructions: instructions, responseMessages } = step;
    this.listed = step.steps;
    const hasNews = stepNumber || instructions || responseMessages.length;
    if (!hasNews) return {};
    const hasRead = await this.hasRead(step);
    this.signal.throwIfAborted();
    if (!hasRead) return {};
    // Later saves need the same settings, or each of them would rewrite the window.
    const chat = (this.turn.context = withCall(this.turn.context, { instructions }));
    const saved = await this.draft.flush({ finish_reason: this.reasons() }, { format: "ai-sdk" });
    this.signal.throwIfAborted();
    if (!saved) return {};
    this.sizes[stepNumber] ??= this.draft.tokens;
    this.lengths[stepNumber] ??= this.newest.parts.length;

    const window: Window<"ai-sdk"> = saved.window ?? (await chat.window("ai-sdk"));
    const { id } = this.newest;
    const position = window.messages.findIndex((each) => each.id === id);
    const isInWindow = position >= 0 || !stepNumber;
    if (isInWindow && window.rewritten_version > this.window.version) this.window = window;
    // Later questions may follow the answer. They get answers of their own.
    const end = position + (window.messages[position + 1]?.id.startsWith(`${id}-step-`) ? 2 : 1);
    const shown = position < 0 ? window.messages : window.messages.slice(0, end);
    const messages = isInWindow ? shown : this.withoutWindow(stepNumber);
    const earlier = await convertToModelMessages(messages.map(withoutNewSteering(id)), {
      tools: this.tools,
    });
    return {
      messages: [
        ...withRealErrors(earlier, responseMessages),
        ...(step.experimental_steeringMessages ?? []),
      ],
      // The window from before a waiting question lacks instructions that the store got later.
      instructions: isInWindow && window.instructions_tokens ? [] : instructions,
    };
  }

  /**
   * Build a step's input when later questions have pushed the answer out of the window: the
   * original window plus the newest steps. If that exceeds the budget, old steps are dropped down
   * to half of it, so that the next steps share a prefix for the prompt cache.
   */
  private withoutWindow(step: number): UIMessage[] {
    const { window, answer } = this.begun;
    this.window = window;
    const usedTokens = window.used_tokens + this.sizes[step]! - this.sizes[0]!;
    const tokens = () => usedTokens - (this.sizes[this.dropped - 1] ?? 0);
    if (tokens() > window.token_budget) {
      while (this.dropped < step && tokens() > window.token_budget / 2) this.dropped++;
    }
    const parts = this.newest.parts.slice(this.lengths[this.dropped - 1] ?? 0);
    return [...window.messages.filter(({ id }) => id !== answer.id), { ...this.newest, parts }];
  }
}

/**
 * Restore the real tool errors from the SDK's `own` messages. The stored answer has them as
 * `onError` masked them for the browser, but the model needs them to correct its calls.
 */
function withRealErrors(messages: ModelMessage[], own: readonly ModelMessage[]): ModelMessage[] {
  const isError = (part: any) => part.output?.type.startsWith("error-");
  const errors: any[] = own
    .flatMap(({ role, content }) => (role === "tool" ? content : []))
    .filter((part) => isError(part) && JSON.stringify(part).length <= ERROR_CHARACTERS_MAX);
  const withReal = (part: any) => {
    const real = isError(part) && errors.find(({ toolCallId }) => toolCallId === part.toolCallId);
    return real ? { ...part, output: real.output } : part;
  };
  return messages.map((each) =>
    each.role === "tool" ? { ...each, content: each.content.map(withReal) } : each,
  );
}

/** A test of whether a message of the model has a tool result that is not yet in `answer`. */
function hasResultNotIn(answer: UIMessage): (message: ModelMessage) => boolean {
  const waiting = answer.parts
    .filter(isToolUIPart)
    .filter(({ state }) => state === "approval-responded")
    .map(({ toolCallId }) => toolCallId);
  return ({ role, content }) =>
    role === "tool" &&
    content.some((part) => part.type === "tool-result" && waiting.includes(part.toolCallId));
}

/** The chunks of an answer, with the number of finished steps in its metadata. */
function withSteps(stream: ReadableStream<UIMessageChunk>): ReadableStream<UIMessageChunk> {
  let steps = 0;
  return stream.pipeThrough(
    new TransformStream<UIMessageChunk, UIMessageChunk>({
      transform(chunk, controller) {
        controller.enqueue(chunk);
        if (chunk.type !== "finish-step") return;
        controller.enqueue({ type: "message-metadata", messageMetadata: { [STEPS]: ++steps } });
      },
    }),
    { preventCancel: true },
  );
}

/** Track the open text and reasoning parts in `ends`, each with the chunk that would end it. */
function noteText(ends: Map<string, UIMessageChunk>, chunk: any): void {
  const [, kind, edge] = /^(text|reasoning)-(start|end)$/.exec(chunk.type) ?? [];
  const end = { type: `${kind}-end`, id: chunk.id } as UIMessageChunk;
  if (edge === "start") ends.set(kind + chunk.id, end);
  if (edge === "end") ends.delete(kind + chunk.id);
  if (chunk.type === "reset-step") ends.clear();
}

/**
 * Return a function that drops the steering messages at the end of the answer, because the SDK
 * passes them again when it repeats a step.
 */
function withoutNewSteering(answerId: string): (message: UIMessage) => UIMessage {
  return (message) => {
    if (!message.id.startsWith(answerId)) return message;
    const last = message.parts.findLastIndex(
      ({ type }) => !/^(step-start|steering-message)$/.test(type),
    );
    return { ...message, parts: message.parts.slice(0, last + 1) };
  };
}
