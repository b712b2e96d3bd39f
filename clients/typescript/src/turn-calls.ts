/**
 * A worker's side of a turn, shared by `Turn` and `respond`.
 *
 * The node has all the rules (docs/api/turns.md). This module only makes its three calls: it begins
 * a turn, writes to it, and reports in the background that the worker is alive, with streamed text.
 */

import type { TurnResponse, TurnStatus, TurnView } from "./api.js";
import { InvalidRequest, NotFound, Unavailable } from "./errors.js";
import { newKey, read, type Received, type RequestOptions } from "./exchange.js";
import type { Format, Window, WindowOptions } from "./window.js";

/**
 * How long a request may wait at the node for news. The node gives up on a worker after 12 seconds
 * of silence, so this leaves time to try other nodes if one has frozen.
 */
const WAIT_S = 2;
/** A turn that ends within this time and streams nothing needs no heartbeat. */
const FIRST_REPORT_MS = 500;
/** The time between two batches of streamed text, with and without somebody reading along. */
const [FOLLOWED_MS, UNFOLLOWED_MS] = [80, 1_000];
const BATCH_CHARS_MAX = 8192;
const OLD_NODE =
  "The node has no turns yet. Upgrade the nodes and finalize, before you upgrade the app.";

export type TurnState = TurnView["state"];

/** The window that a request asks for. */
export type WindowRead = WindowOptions & { format: Format };

/** The node's response, with the window if the request has asked for it and holds the turn. */
export type Step = Omit<TurnResponse, "window"> & { window?: Window<any> };

/** The calls that a turn makes on its context. */
export interface TurnContext {
  send(method: string, path: string, options: RequestOptions): Promise<Received>;
  postTurn(path: string, request: RequestOptions, wanted?: WindowRead): Promise<Step>;
  window<F extends Format>(format: F, options?: WindowOptions): Promise<Window<F>>;
}

/** Makes one worker's requests for one turn. Start a write only when the last one has ended. */
export class TurnCalls<Context extends TurnContext = TurnContext> {
  state: TurnState = "waiting";
  /** The draft, or 0 while tools run. It changes if the node has wrongly given the turn up. */
  seq = 0;
  /** Why the node has refused streamed text. */
  error: Error | undefined;
  /** Aborted when the turn was stopped, or has gone to another worker. */
  readonly stopping = new AbortController();
  /** Called after each heartbeat. */
  onReport = () => {};

  private readonly token = newKey();
  private shown = { part: 0, text: "" };
  private idleAt = 0;
  private isOwn = false;
  private isWriting = false;
  private isReporting = false;
  private wake = () => {};

  /** The turn is given up after `idleMs` without a write, so that a hung app blocks no question. */
  constructor(
    public context: Context,
    private readonly idleMs = Infinity,
  ) {}

  /** Store a question, and begin its turn unless another worker is busy. */
  async begin(body: object, query: RequestOptions["query"], window?: WindowRead): Promise<Step> {
    const timeoutMs = "wait_s" in body ? 1000 * (WAIT_S + 10) : undefined;
    const request = { body: { ...body, token: this.token }, query, timeoutMs };
    try {
      return await this.post("/turns", request, window);
    } catch (error: any) {
      if (error.code !== "route_not_found") throw error;
      throw new InvalidRequest(OLD_NODE, error.code, error.status, {}, error.requestId);
    }
  }

  /**
   * Wait until this worker has the turn of a stored `question`, or another worker has ended it.
   * With `follow`, it is enough that another worker has a draft.
   */
  async wait(step: Step, body: Record<string, unknown>, window?: WindowRead): Promise<Step> {
    const isBusy = () => step.state === "running" && !step.token && !(body.follow && step.seq);
    while (step.state === "waiting" || isBusy()) {
      const again = { ...body, follow: body.follow && !isBusy(), wait_s: WAIT_S };
      step = await this.begin(again, {}, window).catch((error) => {
        if (!(error instanceof NotFound)) throw error; // The chat was purged during the wait.
        return { state: (this.state = "stopped"), messages: [] };
      });
    }
    return step;
  }

  /** Store messages or an ending. Throws `Stopped`, `TurnTaken` or `Conflict` after the turn. */
  async write(body: object, format?: Format, window?: WindowRead): Promise<Step> {
    this.keepAlive();
    this.isWriting = true;
    try {
      const request = { body, query: { format }, key: newKey() };
      return await this.post(`/turns/${this.token}/messages`, request, window);
    } catch (error: any) {
      if (error.code === "turn_ended") this.interrupt(error.details.state);
      throw error;
    } finally {
      this.isWriting = false;
    }
  }

  /** Let the heartbeats carry `text`, the whole text so far of a part of the draft. */
  show(text = this.shown.text, part = this.shown.part): void {
    this.shown = { part, text };
    this.keepAlive();
    this.wake();
  }

  /** Send no more heartbeats. The node abandons the turn if it is still running. */
  leave(): void {
    this.isOwn = false;
  }

  private async post(path: string, request: RequestOptions, read?: WindowRead): Promise<Step> {
    const step = await this.context.postTurn(path, request, read);
    // A stop may be reported before the response to an earlier write arrives.
    if (step.state === "stopped" || this.state === "stopped") this.interrupt("stopped");
    else [this.state, this.seq, this.isOwn] = [step.state, step.seq ?? 0, Boolean(step.token)];
    this.keepAlive();
    return step;
  }

  private interrupt(state: TurnState): void {
    [this.state, this.isOwn] = [state, false];
    this.stopping.abort();
  }

  private keepAlive(): void {
    this.idleAt = performance.now() + this.idleMs;
    if (this.isReporting || !this.isOwn) return;
    this.isReporting = true;
    void this.keepReporting();
  }

  private async keepReporting(): Promise<void> {
    /** How many code points the node has of one part of one draft. */
    let sent = { seq: 0, part: 0, length: 0 };
    await this.pause(FIRST_REPORT_MS, true);
    while (this.isOwn && performance.now() < this.idleAt) {
      const { seq, shown } = this;
      const offset = sent.seq === seq && sent.part === shown.part ? sent.length : 0;
      const status = await this.report(offset).catch((error) => {
        // The user's answer goes on while the store is down.
        if (!(error instanceof Unavailable)) this.error ??= error;
      });
      const isRunning = status?.state === "running";
      if (isRunning) sent = { seq: status.seq, part: shown.part, length: status.length };
      if (isRunning && this.seq === seq) this.seq = Math.max(seq, status.seq);
      if (status?.state === "stopped" && this.isOwn && !this.isWriting) this.interrupt("stopped");
      this.onReport();
      if (isRunning) await this.pause(status.followed ? FOLLOWED_MS : 0);
      else await this.pause(this.isWriting ? FOLLOWED_MS : UNFOLLOWED_MS);
      // With a follower the node responds at once, so the wait for new text has to be here.
      const isSent = this.shown === shown && sent.length < offset + BATCH_CHARS_MAX;
      if (status?.followed && isSent) await this.pause(UNFOLLOWED_MS / 2, true);
    }
    this.isReporting = false;
    if (this.isOwn)
      console.warn(
        `contextstore: Giving up a turn that was idle for ${this.idleMs} ms (answerMs).`,
      );
  }

  /** Send one heartbeat, with the shown text from the code point `offset` on. */
  private async report(offset: number): Promise<TurnStatus> {
    const { seq, shown } = this;
    const points = this.isWriting || this.error ? [] : [...withoutHalf(shown.text)];
    const text = points.slice(offset, offset + BATCH_CHARS_MAX).join("");
    const wait_s = text ? UNFOLLOWED_MS / 1000 : WAIT_S;
    const body = { text, offset, part: shown.part, seq: seq || undefined, wait_s };
    const request = { body, timeoutMs: 1000 * (wait_s + 2) };
    return read(await this.context.send("POST", `/turns/${this.token}/live`, request));
  }

  private pause(ms: number, endsAtText = false): Promise<void> {
    return new Promise((resolve) => {
      const timer: any = setTimeout(resolve, ms);
      // A turn that the app has forgotten must not keep Node.js running.
      if (this.idleMs < Infinity) timer.unref?.();
      if (endsAtText) this.wake = resolve;
    });
  }
}

/** Drop half a surrogate pair from the end of a text, until the other half arrives. */
export function withoutHalf(text: string): string {
  return /[\ud800-\udbff]/.test(text.slice(-1)) ? text.slice(0, -1) : text;
}
