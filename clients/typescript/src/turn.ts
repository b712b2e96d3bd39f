/**
 * One turn of a chat, safe to repeat: its question is stored once and answered once.
 *
 * The messages of a turn have the question's id in their metadata, as other questions may come in
 * between. A regenerated answer is a turn of its own, with a name that the app gives it.
 *
 * The worker that answers holds the turn's lease, and the others wait for its answer. Each step has
 * an idempotency key, so it is stored once even if two workers believe that they have the lease.
 *
 * A draft is not a step of the turn. The next append takes its place, and after a failure the next
 * worker answers on a new branch.
 */

import type { AppendResponse, Message, MessagesResponse, Part } from "./api.js";
import { Draft, type DraftContext } from "./draft.js";
import { type Ending, endingFor, isFinal, reasonIn } from "./endings.js";
import { Conflict, Stopped, TurnTaken, Unavailable, WindowNotRead } from "./errors.js";
import { newKey, read, toHex } from "./exchange.js";
import { Lease } from "./lease.js";
import { extractMessages, withMetadata } from "./messages.js";
import { checkOptions } from "./options.js";
import type { Format, Window, WindowOptions } from "./window.js";

/** Time between two polls for the answer of another worker. */
const POLL_INTERVAL_MS = 500;
const PAGE = 200;
/** The field of a message's metadata with the id of the question that it answers. */
const MARK = "turn";
/** The metadata field that marks a partial answer. It stays if the answer is interrupted. */
const DRAFT = "incomplete";
const TAKEN = "Another worker has continued this turn. Begin it again to get the answer.";
const STOPPED = "The answer was stopped.";

/** See `Context.turn`. */
export interface TurnOptions {
  answerMs?: number;
  replaces?: number | string;
  regenerate?: string;
  recall?: boolean;
}

export interface TurnAppendOptions {
  /** The window that the model was given. Claude's thinking is valid only for that window. */
  window?: { version: number };
  /** The format of the messages. By default it is detected from their shape. */
  format?: Format;
}

export type TurnStepOptions = TurnAppendOptions &
  Pick<WindowOptions, "model" | "modelFamily" | "budget" | "cacheMarks">;

export interface TurnWriteOptions extends Pick<TurnAppendOptions, "window"> {
  /** The provider's finish reason, such as `length`, if this chunk has one. */
  finishReason?: string | null;
}

/** The calls that a turn makes on its context. */
interface ContextCalls extends DraftContext {
  post(messages: object, options: object): Promise<AppendResponse>;
  switchBranch(options: { head: number }): Promise<unknown>;
  postStep<F extends Format>(
    format: F,
    messages: object,
    options: object,
  ): Promise<Window<F> & Written>;
}

type Written = { appended: AppendResponse };
type Send<T> = (messages: object, options: object) => Promise<T>;

/**
 * A question and its answer, made by `Context.turn`.
 *
 *     const turn = await chat.turn(question);
 *     try {
 *       while (turn.answer === undefined) {
 *         await turn.append(await askTheModel(await chat.window("openai")));
 *       }
 *     } catch (error) {
 *       await turn.fail(error);
 *     } finally {
 *       await turn.leave();
 *     }
 */
export class Turn {
  /**
   * The text of the final answer. Undefined while the model still has to be called: at the start,
   * and after tool calls.
   */
  answer: string | undefined;
  /** How the answer has ended. The stored answer has the same in its metadata. */
  ending: Ending | undefined;
  /** The stored messages that follow the question in this turn. */
  messages: Message[] = [];

  private lease!: Lease;
  /** The text that this worker has written since its last append. */
  private draft: Draft | undefined;
  private streamed: TurnWriteOptions = {};
  /** The release of the lease, once it has begun. */
  private leaving: Promise<void> | undefined;
  private id = "";
  private name = "";
  /** The newest message of the turn, at first the question. */
  private newest!: Message;
  /** The last message of the context that was read. */
  private readSeq = 0;
  /** The stored partial answer that follows the turn's newest message, as last read. */
  private storedDraft: Message | undefined;
  /** Whether a later question follows `storedDraft` on its branch. */
  private hasMovedOn = false;
  /**
   * The seqs of all erased messages seen. An erased message no longer says which turn it was in.
   */
  private readonly erased = new Set<number>();
  /** Whether the question was hidden or cleared when the turn began. */
  private isHidden = false;
  /** Whether to switch to this turn's branch before answering, as another may be active. */
  private mustSwitch = false;

  /** @internal */
  constructor(
    private readonly context: ContextCalls,
    private readonly answerMs: number,
  ) {
    if (!(answerMs > 0)) throw new TypeError("answerMs must be positive.");
  }

  /** @internal Store the question, and wait while another worker answers it. */
  async begin(given: unknown, { replaces, regenerate, recall }: TurnOptions = {}): Promise<this> {
    const [question, ...others] = extractMessages(given);
    this.id = question!.id;
    if (typeof this.id !== "string" || !this.id || others.length) {
      throw new TypeError("The question needs an id, the same one when it is sent again.");
    }
    this.mustSwitch = regenerate !== undefined;
    if (this.mustSwitch) this.id += ` ${regenerate}`;
    const hash = await crypto.subtle.digest("SHA-256", new TextEncoder().encode(this.id));
    this.name = `turn-${toHex(new Uint8Array(hash, 0, 12))}`;
    const lease = (this.lease = new Lease(this.context, `${this.name}:${newKey()}`, this.answerMs));
    const asked = await this.context.post(question!, { replaces, recall, headers: this.headers });
    if ((asked.lease ?? "lost") !== "lost") lease.hold();
    try {
      await this.takeOver(asked);
    } catch (error) {
      if (error instanceof Unavailable) lease.drop();
      await lease.release();
      throw error;
    }
    return this;
  }

  private async takeOver({ seq, page }: AppendResponse): Promise<void> {
    const { lease, context } = this;
    this.readSeq = seq - 1;
    await this.poll(page);
    if (this.answer === undefined && this.erased.has(seq)) {
      throw new Conflict("This question was erased. Send another one, with a new id.");
    }
    if (this.answer === undefined && this.isHidden) {
      throw new Conflict(
        "This question is hidden from the model, or cleared. Call unhide or unclear first," +
          " or send it with a new id.",
      );
    }
    while (this.answer === undefined && !lease.isHeld) {
      if (!(await lease.acquire())) await context.shared.exchange.runtime.sleep(POLL_INTERVAL_MS);
      await this.poll();
    }
    if (this.answer === undefined && lease.isStopped) {
      // A stop came while this worker waited.
      [this.answer, this.ending] = [
        (this.storedDraft && answerIn([this.storedDraft])) ?? "",
        "stopped",
      ];
    } else if (this.answer === undefined && this.storedDraft && this.hasMovedOn) {
      this.answer = answerIn([this.storedDraft]);
      this.ending = this.storedDraft.metadata.ending as Ending;
    }
    if (this.answer !== undefined) await lease.release();
    else if (this.mustSwitch || this.storedDraft)
      await context.switchBranch({ head: this.newest.seq });
  }

  /**
   * Add the next piece of the text that the model is streaming. Others can follow it, and it stays
   * if the turn is interrupted. It is saved in the background, so this never waits for the store.
   *
   *     for await (const chunk of stream) turn.write(chunk.choices[0]?.delta.content, { window });
   *     await turn.finish();
   *
   * @throws `Stopped` if the answer was stopped before this text. `fail` catches that.
   * @throws The error of an earlier save that the store has refused.
   */
  write(text: string | null | undefined, options: TurnWriteOptions = {}): void {
    checkOptions(options, ["window", "finishReason"]);
    const { lease, streamed } = this;
    if (lease.isStopped || this.draft?.ending === "stopped") throw new Stopped(STOPPED);
    if (lease.error ?? this.draft?.error) throw lease.error ?? this.draft?.error;
    lease.touch();
    streamed.window = options.window ?? streamed.window;
    streamed.finishReason = options.finishReason ?? streamed.finishReason;
    if (!text) return lease.listen(true); // The user may stop a model that is still thinking.
    const parts = [{ type: "text", text: this.text + text }];
    const draft = (this.draft ??= this.newDraft());
    draft.update({ ...draft.form, parts });
  }

  /**
   * An abort signal for the model call, so that a stop works even while the model sends nothing.
   */
  get signal(): AbortSignal {
    this.lease.listen(true);
    return this.lease.stopping.signal;
  }

  private newDraft(): Draft {
    const metadata = { [MARK]: this.id, [DRAFT]: true };
    const form = { id: `answer-${newKey()}`, role: "assistant", parts: [], metadata };
    const draft = new Draft(this.context, this.lease, form, (message) => this.save(message));
    // The app may be waiting for the model. Its own `leave` reports an error.
    draft.onEnd = () => this.lease.isStopped && this.leave().catch(() => {});
    return draft;
  }

  private get text(): string {
    return this.draft?.form.parts[0].text ?? "";
  }

  private save(message: object): Promise<AppendResponse> {
    // With the lease, the node refuses a new answer to a question that was replaced meanwhile.
    const headers = this.draft?.seq ? {} : { "Context-Lease": this.lease.id };
    return this.context.post(message, { window: this.streamed.window, create: false, headers });
  }

  /** Store the text from `write` as the answer. The errors are those of `append`. */
  async finish(): Promise<void> {
    const { window } = this.streamed;
    if (this.draft) await this.append({ role: "assistant", content: this.text }, { window });
  }

  /**
   * Append what the model answered, or results of tools. It replaces the text from `write`.
   *
   * @param messages - As in `Context.append`.
   * @throws `TurnTaken` if another worker has continued the turn.
   * @throws `Stopped` if the answer was stopped.
   * @throws `Conflict` if an earlier try has appended this step, and it was erased.
   */
  async append(messages: object, options: TurnAppendOptions = {}): Promise<void> {
    checkOptions(options, ["window", "format"]);
    await this.continue(messages, async (marked, more) => ({
      appended: await this.context.post(marked, { ...options, ...more }),
    }));
  }

  /** Append the model's answer or tool results, and return the next window. See `Context.step`. */
  async step<F extends Format>(
    format: F,
    messages: object,
    options: TurnStepOptions = {},
  ): Promise<Window<F>> {
    checkOptions(options, ["window", "format", "model", "modelFamily", "budget", "cacheMarks"]);
    return this.continue(messages, (marked, more) =>
      this.context.postStep(format, marked, { ...options, ...more }),
    );
  }

  /**
   * End the answer as `failed`, and rethrow the error. If the answer was stopped, nothing is
   * thrown, and the text so far becomes `answer`.
   */
  async fail(error: unknown): Promise<void> {
    if (error instanceof Unavailable) this.lease.drop(); // A release would only wait again.
    // Each SDK has its own error for an aborted signal.
    const isStopped = error instanceof Stopped || this.lease.stopping.signal.aborted;
    await (this.leaving ??= this.end(isStopped ? "stopped" : "failed"));
    if (!isStopped) throw error;
    this.answer ??= this.text;
  }

  /**
   * Release the turn, so that a retry or another worker can continue at once if it has no answer
   * yet. The text from `write` stays in the history, with the ending `stopped`.
   */
  leave(): Promise<void> {
    const isCut = this.draft || this.lease.isStopped;
    // The model has ended without a word, or the app will go on later, as after an approval.
    const otherwise = this.streamed.finishReason ? "failed" : undefined;
    return (this.leaving ??= this.end(isCut ? "stopped" : otherwise));
  }

  private async end(ending: Ending | undefined): Promise<void> {
    const { draft, lease } = this;
    if (this.answer === undefined) this.ending = ending;
    await draft?.close();
    if (draft && !draft.ending && lease.isHeld) {
      // If this fails, the release seals the text that the node has.
      await this.save(withMetadata(draft.form, { ending })).catch((error) =>
        console.warn(`contextstore: The end of an answer was not stored. ${error}`),
      );
      draft.ending = ending;
    }
    await lease.release(ending);
  }

  /**
   * Headers that make an append also take the lease and return the stored messages. They are not
   * body fields, because a 0.2 node would reject those.
   */
  private get headers(): Record<string, string> {
    return { "Context-Lease": this.lease.id, Prefer: "return=representation" };
  }

  private async continue<T extends Written>(given: object, send: Send<T>): Promise<T> {
    const { lease } = this;
    const messages = extractMessages(given).map((each) => withMetadata(each, { [MARK]: this.id }));
    const isLast = isFinal(messages.at(-1));
    if (isLast) {
      const ending = endingFor(reasonIn([given].flat().at(-1)) ?? this.streamed.finishReason);
      messages.push(withMetadata(messages.pop()!, { ending }));
    }
    lease.touch();
    lease.listen(false);
    await this.draft?.close();
    await this.leaving;
    const result = await this.store(messages, send).catch(async (error) => {
      if (error instanceof WindowNotRead) await this.noteAppended(error.appended, isLast);
      throw error;
    });
    await this.noteAppended(result.appended, isLast);
    return result;
  }

  private async store<T>(messages: object[], send: Send<T>): Promise<T> {
    const { draft, headers } = this;
    if (draft?.ending === "stopped") throw new Stopped(STOPPED);
    if (this.answer === undefined && (this.lease.mayBeLost || draft?.ending)) await this.takeBack();
    const id = draft && !draft.ending && draft.form.id;
    const key = `${this.name}-${this.newest.seq}`;
    try {
      return await send(id ? asRevision(messages, id) : messages, { key, headers, create: false });
    } catch (error) {
      if (!(error instanceof Conflict && error.code === "idempotency_conflict")) throw error;
      if (!id || !error.details.ids?.includes(id)) {
        throw new TurnTaken(TAKEN, error.code, error.status, error.details, error.requestId);
      }
      await draft.check();
      draft.ending ??= "abandoned";
      return this.store(messages, send);
    }
  }

  /**
   * Reacquire a lease that may have expired. A partial answer that the node marked as abandoned
   * stays on its own branch, so the finished answer is still stored whole.
   */
  private async takeBack(): Promise<void> {
    const { draft, newest, lease } = this;
    const isAcquired = await lease.acquire();
    this.leaving = undefined;
    await this.poll();
    if (!isAcquired || this.newest !== newest) {
      await lease.release();
      throw new TurnTaken(TAKEN);
    }
    if (draft && this.erased.has(draft.seq))
      throw new Conflict("This answer was erased. Use regenerate for another.");
    const ending = this.storedDraft?.metadata.ending;
    if (!ending) return;
    if (draft && this.storedDraft!.id === draft.form.id && ending === "stopped") {
      draft.ending = ending;
      throw new Stopped(STOPPED);
    }
    if (this.hasMovedOn) {
      throw new TurnTaken("This answer was marked as abandoned, and the chat has moved on.");
    }
    await this.context.switchBranch({ head: newest.seq });
    if (draft) draft.ending = "abandoned";
  }

  private async noteAppended(appended: AppendResponse, isLast: boolean): Promise<void> {
    const { lease } = this;
    [this.draft, this.streamed] = [undefined, {}];
    lease.isStopped ||= appended.lease === "stopped";
    if (isLast) lease.drop();
    await this.poll(appended.page);
    if (this.erased.has(appended.seq)) {
      // The server takes each append with this key for a retry, so the turn cannot go on.
      throw new Conflict("The answer to this question was erased. Use regenerate for another.");
    }
    if (this.answer !== undefined) await lease.release();
    else if (lease.isStopped) throw new Stopped(STOPPED);
    else if (isLast) await lease.acquire(); // The node has released it, but the model has more to say.
  }

  /**
   * Read the messages since the last poll, and reread any partial answer, which may have changed.
   * If `page` is given, it replaces the first request.
   */
  private async poll(page?: MessagesResponse): Promise<void> {
    if (this.storedDraft) this.readSeq = this.storedDraft.seq - 1;
    [this.storedDraft, this.hasMovedOn] = [undefined, false];
    for (; ; page = undefined) {
      const query = { after_seq: this.readSeq, limit: PAGE, branch: "all" };
      page ??= read<MessagesResponse>(await this.context.send("GET", "/messages", { query }));
      const { messages, next, head_seq, last_seq } = page;
      if (!this.newest) [this.newest, this.isHidden] = [messages[0]!, Boolean(messages[0]?.hidden)];
      const known = this.messages.length;
      for (const each of messages) {
        if (each.erased) this.erased.add(each.seq);
        if (each.seq > this.newest.seq) this.note(each);
      }
      this.readSeq = messages.at(-1)?.seq ?? this.readSeq;
      this.lease.seq = this.newest.seq;
      this.mustSwitch ||=
        head_seq < last_seq ||
        messages.some((each) => each.seq > this.newest.seq && "parent" in each);
      if (next === null || (this.answer !== undefined && this.messages.length === known)) return;
    }
  }

  /** Update the turn's state with the next message read from the context. */
  private note(message: Message): void {
    const { seq, parent = seq - 1, metadata } = message;
    const isOwn = metadata[MARK] === this.id;
    if (isOwn && !metadata[DRAFT]) {
      this.messages.push(message);
      [this.newest, this.storedDraft] = [message, undefined];
      [this.answer, this.ending] = [answerIn(this.messages), metadata.ending as Ending];
    } else if (isOwn || (parent === this.newest.seq && isEmptyAnswer(message))) {
      [this.storedDraft, this.hasMovedOn] = [message, false];
    } else if (parent === this.storedDraft?.seq) {
      // No window has an empty answer, so the real one can follow later.
      if (isEmptyAnswer(this.storedDraft)) this.storedDraft = undefined;
      else this.hasMovedOn = true;
    }
  }
}

/** Whether a message is the empty answer that marks a turn interrupted before it had any text. */
function isEmptyAnswer({ metadata, parts }: Message): boolean {
  return "ending" in metadata && parts.every(({ text }) => text === "");
}

/** Return the messages so that the first one overwrites the partial answer with this `id`. */
function asRevision([first, ...others]: any[], id: string): object[] {
  if (first.data) return [{ ...first, data: { ...first.data, id } }, ...others]; // LangChain
  if (first.id && first.type && !("stop_reason" in first)) {
    // OpenAI needs the ids of its items back. A blank message is in no window.
    return [{ id, role: "assistant", content: "" }, first, ...others];
  }
  return [{ ...first, id }, ...others];
}

/**
 * The text that the model wrote after its last tool call. Undefined if it has more to say.
 */
export function answerIn(messages: readonly Pick<Message, "role" | "parts">[]): string | undefined {
  let answer: string | undefined;
  for (const { role, parts } of messages) {
    for (const part of parts) {
      if (isTool(part)) answer = undefined;
      else if (role === "assistant")
        answer = (answer ?? "") + (part.type === "text" ? part.text : "");
    }
  }
  // Claude's `pause_turn` ends with a tool that Anthropic runs.
  const last = messages.at(-1)?.parts.at(-1);
  return last && /_tool_(use|result)$/.test(last.type) ? undefined : answer;
}

/** Whether a part is a tool call or its result. */
function isTool({ type }: Part): boolean {
  return /^(tool[_-]|dynamic-tool)/.test(type);
}
