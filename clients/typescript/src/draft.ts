/**
 * Saves an answer that a model is streaming, and shows it to followers, both in the background.
 *
 * The draft is saved as an open message about every two seconds. While somebody follows it, the
 * text in between goes to the node as lines of one long request.
 */

import type { AppendResponse, Message } from "./api.js";
import type { Ending } from "./endings.js";
import { Conflict, Stopped, Unavailable } from "./errors.js";
import { type Lease, RETRY_MS, type Sender } from "./lease.js";

const SAVE_MS = 2_000;
/** Each save sends the whole draft, so the interval between saves grows with its size. */
const SAVE_MS_PER_TOKEN = 0.2;
/** The fraction of the usual save interval that applies to new parts, such as tool calls. */
const URGENT_SHARE = 0.05;
const PIECE_MS = 80;
const PIECE_CHARS_MAX = 8192;
/** Time without new text after which the request for live text is ended. */
const UPLOAD_IDLE_MS = 5_000;

/** An immutable snapshot of an answer that is being streamed. */
export interface Form {
  id: string;
  role: string;
  parts: any[];
  metadata?: unknown;
}

/** The part of `Context` that a draft uses. */
export interface DraftContext extends Sender {
  readonly path: string;
  messageById(id: string): Promise<Message>;
}

type Timer = ReturnType<typeof setTimeout> | undefined;

/** Return the message to save for a partial answer: open, and marked with its writer's lease. */
export function unfinished(form: Form, lease: Lease): object {
  const metadata = { ...(form.metadata as object), unfinished: true, lease: lease.id };
  return { ...form, parts: form.parts.map(withoutHalf), metadata, open: true };
}

/** Saves a streaming answer in the background, by calling `append` with its latest snapshot. */
export class Draft {
  seq = 0;
  /** The size of the last saved snapshot. */
  tokens = 0;
  /** How the answer ended. It is set once the stored message can no longer grow. */
  ending: Ending | undefined;
  /** The error that prevents further saves, such as an erasure or an exceeded limit. */
  error: Error | undefined;
  /** Called when the answer is stopped, or `ending` or `error` is set. */
  onEnd = () => {};

  private saved: Form | undefined;
  private savedAt = -Infinity;
  private saveAt = Infinity;
  private shownAt = -Infinity;
  /** The queue of requests. They run in order, so an old snapshot never overwrites a newer one. */
  private work = Promise.resolve();
  private isClosed = false;
  private upload: ReadableStreamDefaultController<Uint8Array> | undefined;
  private saveTimer: Timer;
  private pieceTimer: Timer;
  private idleTimer: Timer;

  constructor(
    private readonly context: DraftContext,
    private readonly lease: Lease,
    public form: Form,
    private readonly append: (message: object) => Promise<AppendResponse>,
  ) {
    lease.onNews = () => {
      if (this.isClosed) return;
      if (lease.isStopped) this.onEnd();
      else if (this.seq && (lease.error || lease.draftSeq !== this.seq))
        this.run(() => this.check());
      else this.update(this.form);
    };
  }

  /** Record the latest snapshot of the answer and schedule its save, without waiting. */
  update(form: Form): void {
    this.form = form;
    if (this.isClosed || form === this.saved) return;
    const intervalMs = Math.max(SAVE_MS, this.tokens * SAVE_MS_PER_TOKEN);
    const at = this.savedAt + intervalMs * (this.isUrgent() ? URGENT_SHARE : 1);
    if (at < this.saveAt) {
      clearTimeout(this.saveTimer);
      this.saveAt = at;
      this.saveTimer = timerAt(at, () => this.flush());
    }
    if (this.lease.isFollowed)
      this.pieceTimer ??= timerAt(this.shownAt + PIECE_MS, () => this.show());
  }

  /** Save the latest snapshot now. Returns whether it is stored. */
  async flush(): Promise<boolean> {
    let isSaved = false;
    await this.run(async () => {
      const { form } = this;
      if (!this.lease.isHeld) return; // Another worker may have the turn. The last append finds out.
      if (form !== this.saved)
        this.noteSaved(form, await this.append(unfinished(form, this.lease)));
      isSaved = true;
    });
    clearTimeout(this.saveTimer);
    [this.savedAt, this.saveAt] = [performance.now(), Infinity];
    this.update(this.form);
    return isSaved;
  }

  /** Record that this snapshot was saved. */
  noteSaved(form: Form, { seq, token_estimate }: AppendResponse): void {
    [this.saved, this.savedAt, this.tokens] = [form, performance.now(), token_estimate];
    this.seq = this.lease.draftSeq = seq;
    this.lease.listen(!this.isClosed);
  }

  /** Stop saving in the background. Resolves when no save is in flight. */
  close(): Promise<void> {
    this.isClosed = true;
    clearTimeout(this.saveTimer);
    clearTimeout(this.pieceTimer);
    this.endUpload();
    return this.work;
  }

  /** Learn whether the node or another client has ended the draft, and how. */
  async check(): Promise<void> {
    if (this.lease.error) throw this.lease.error;
    const { erased, metadata } = await this.context.messageById(this.form.id);
    if (erased) throw new Conflict("This answer was erased. Use regenerate for another.");
    if (!metadata.unfinished)
      this.ending = metadata.ending === "abandoned" ? "abandoned" : "stopped";
  }

  private run(job: () => Promise<void>): Promise<void> {
    return (this.work = this.work.then(async () => {
      if (this.isClosed) return;
      try {
        await job().catch(async (error) => {
          if (error instanceof Stopped) this.ending = "stopped";
          else if (error instanceof Conflict) await this.check();
          if (!this.ending) throw error;
        });
      } catch (error) {
        // If the store is down, the user's answer goes on.
        if (error instanceof Unavailable)
          console.warn(`contextstore: A draft was not saved. ${error}`);
        else this.error = error as Error;
      }
      if (!this.ending && !this.error) return;
      this.close();
      this.onEnd();
    }));
  }

  /**
   * Whether to save early: a tool call has changed state, or there is a new part, which followers
   * need before they can get its live text.
   */
  private isUrgent(): boolean {
    return this.form.parts.some((part, index) => {
      const old = this.saved?.parts[index];
      if (part.toolCallId && part.state !== "input-streaming") return part.state !== old?.state;
      return this.lease.isFollowed && part.type !== old?.type;
    });
  }

  /** Send the newest unsaved text to the node, which passes it on to live followers. */
  private show(): void {
    this.pieceTimer = undefined;
    const saved = this.saved?.parts ?? [];
    const part = this.form.parts.findLastIndex(
      ({ text }, at) => text?.length > saved[at]?.text?.length,
    );
    if (part < 0) return;
    const [before, now] = [withoutHalf(saved[part]).text, this.form.parts[part].text];
    if (!now.startsWith(before)) return;
    const { text } = withoutHalf({
      text: now.slice(before.length, before.length + PIECE_CHARS_MAX),
    });
    const offset = before.replace(/[\udc00-\udfff]/g, "").length; // The node counts code points.
    const line = `${JSON.stringify({ seq: this.seq, part, offset, text })}\n`;
    const upload = this.upload ?? this.beginUpload();
    // If the connection is slow, the next piece has this text too.
    if (upload.desiredSize! > 0) upload.enqueue(new TextEncoder().encode(line));
    this.shownAt = performance.now();
    clearTimeout(this.idleTimer);
    this.idleTimer = setTimeout(() => this.endUpload(), UPLOAD_IDLE_MS);
  }

  private beginUpload(): ReadableStreamDefaultController<Uint8Array> {
    let upload!: ReadableStreamDefaultController<Uint8Array>;
    const body = new ReadableStream(
      { start: (controller) => void (upload = controller) },
      { highWaterMark: 4 },
    );
    // A request that ends early has failed. Followers still get each save.
    const retryLater = () => {
      if (this.upload !== upload) return;
      this.endUpload();
      this.shownAt = performance.now() + RETRY_MS;
    };
    this.context.shared.exchange
      .upload(`${this.context.path}/live`, body)
      .then(retryLater, retryLater);
    return (this.upload = upload);
  }

  private endUpload(): void {
    clearTimeout(this.idleTimer);
    try {
      this.upload?.close();
    } catch {} // `fetch` has cancelled the body.
    this.upload = undefined;
  }
}

function timerAt(at: number, callback: () => void): Timer {
  return setTimeout(callback, Math.max(0, at - performance.now()));
}

/** Drop half a surrogate pair from the end of a part's text, until the other half arrives. */
function withoutHalf(part: any): any {
  const isCut = typeof part.text === "string" && /[\ud800-\udbff]/.test(part.text.slice(-1));
  return isCut ? { ...part, text: part.text.slice(0, -1) } : part;
}
