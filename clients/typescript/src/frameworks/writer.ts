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
import type { MessageUsage } from "../api.js";
import type { Context } from "../context.js";
import { Conflict, NotFound } from "../errors.js";
import type { Window } from "../window.js";
import { windowForCall, withCall } from "./calls.js";
import { MARK, storable, unfinished, without } from "./forms.js";
import type { Step, StepInput } from "./steps.js";
import { withStep } from "./usage.js";

/** Time between two saves of a growing answer. */
const SAVE_MS = 100;
/** An answer that did not grow for this time may have been ended. */
const POLL_INTERVAL_MS = 1_000;
/** The field with the number of finished steps, on its way to `AnswerWriter`. */
const STEPS = "finishedSteps";

/** An answer that this request alone writes. Its beginning is stored. */
export interface Begun {
  answer: UIMessage;
  /** What its earlier steps have used, if it goes on after an approval or a result. */
  usage?: MessageUsage;
  window: Window<"ai-sdk">;
  /** The size of its beginning. */
  tokens: number;
}

/** Stores an answer while it grows, for everybody who follows the chat. */
export class AnswerWriter {
  private newest: UIMessage;
  /** The last form that the store has. */
  private saved: UIMessage;
  private usage: MessageUsage | undefined;
  private window: { version: number };
  /** The size of the answer at its beginning, and after each finished step. */
  private readonly sizes: number[];
  /** The number of parts at the same times. */
  private readonly lengths: number[];
  /** The number of `sizes` up to which the model no longer gets the answer's parts. */
  private dropped = 0;
  /** Called when another form is stored. */
  private onSave = () => {};
  private state: "asking" | "saving" | "ended" = "asking";

  constructor(
    private chat: Context,
    private readonly begun: Begun,
    private readonly tools: ToolSet | undefined,
  ) {
    this.newest = this.saved = begun.answer;
    this.usage = begun.usage;
    this.window = begun.window;
    this.sizes = [begun.tokens];
    this.lengths = [begun.answer.parts.length];
  }

  /** The stream of the model. The usage in it is stored with the next form. */
  counted(stream: ReadableStream<TextStreamPart<ToolSet>>): typeof stream {
    return stream.pipeThrough(
      new TransformStream({
        transform: (part, controller) => {
          if (part.type === "finish-step") this.usage = withStep(this.usage, part);
          controller.enqueue(part);
        },
      }),
    );
  }

  /** Store the forms of the answer until its end. Throws `Conflict` if it was ended. */
  async save(stream: ReadableStream<UIMessageChunk>): Promise<void> {
    this.state = "saving";
    const { chat, begun } = this;
    const finished: UIMessage[] = [];
    let isComplete = false;
    let wake = () => {};
    const reading = (async () => {
      const forms = readUIMessageStream({ message: begun.answer, stream: withSteps(stream) });
      let steps = 0;
      for await (const form of forms) {
        this.newest = without(form, STEPS);
        if (((form.metadata as any)?.[STEPS] ?? 0) > steps) {
          steps++;
          finished.push(this.newest);
          wake();
        }
      }
      isComplete = true;
    })();
    const { now, sleep } = chat.shared.exchange.runtime;
    let last: object | undefined;
    try {
      for (let savedAt = now(); !isComplete;) {
        const step = finished.shift();
        if (step || this.newest !== this.saved) {
          const form = step ?? this.newest;
          savedAt = now();
          last = unfinished(this.withUsage(form), last);
          const { token_estimate } = await this.chat.append(last, { window: this.window });
          this.saved = form;
          if (step) {
            this.sizes.push(token_estimate);
            this.lengths.push(step.parts.length);
          }
          this.onSave();
        } else if (now() - savedAt > POLL_INTERVAL_MS) {
          savedAt = now();
          if (!(await isOpen(chat, this.saved.id))) throw new Conflict("The answer was ended.");
        }
        if (finished.length) continue;
        await Promise.race([reading, sleep(SAVE_MS), new Promise<void>((done) => (wake = done))]);
      }
      await this.finish();
    } finally {
      this.state = "ended";
      this.onSave();
    }
  }

  /** Store the last form. */
  async finish(): Promise<void> {
    await this.chat.append(storable(this.withUsage(this.newest)), { window: this.window });
  }

  private withUsage(answer: UIMessage): UIMessage {
    return { ...answer, ...(this.usage && { usage: this.usage }) };
  }

  /** The window for a step, once all that precedes the step is stored. */
  async stepInput(step: Step): Promise<StepInput> {
    const { stepNumber, initialInstructions: instructions, responseMessages } = step;
    // Before the first step, the SDK runs the tools that were approved.
    const lacksResults = () => !stepNumber && responseMessages.some(hasResultNotIn(this.saved));
    while (this.state === "saving" && (this.sizes.length <= stepNumber || lacksResults())) {
      await new Promise<void>((done) => (this.onSave = done));
    }
    const isStored = this.sizes.length > stepNumber && !lacksResults();
    const hasNews = stepNumber || instructions || responseMessages.length;
    if (!isStored || !hasNews || this.state === "ended") return {};

    // Later saves need the same settings, or each of them would rewrite the window.
    this.chat = withCall(this.chat, { instructions });
    const window = await windowForCall(this.chat, "ai-sdk", { instructions });
    const { id } = this.newest;
    const position = window.messages.findIndex((each) => each.id === id);
    const isInWindow = position >= 0 || !stepNumber;
    if (isInWindow && window.rewritten_version > this.window.version) this.window = window;
    // Later questions may follow the answer. They get answers of their own.
    const end = position + (window.messages[position + 1]?.id.startsWith(`${id}-step-`) ? 2 : 1);
    const shown = position < 0 ? window.messages : window.messages.slice(0, end);
    const messages = isInWindow ? shown : this.withoutWindow(stepNumber);
    return {
      messages: await convertToModelMessages(messages, { tools: this.tools }),
      instructions: isInWindow ? [] : instructions,
    };
  }

  /**
   * The messages for a step of an answer that later questions have pushed out of the window: its
   * first window, and its newest steps. When they exceed the budget, half of it is freed, so that
   * the next steps begin alike for the prompt cache.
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
  );
}

/** Whether an answer is still unfinished, wherever it stands. */
async function isOpen(chat: Context, id: string): Promise<boolean> {
  try {
    return Boolean((await chat.messageById(id)).metadata[MARK]);
  } catch (error) {
    if (error instanceof NotFound) return false; // The chat was purged.
    throw error;
  }
}
