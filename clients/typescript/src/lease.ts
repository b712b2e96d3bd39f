/**
 * The lease by which a worker shows that it is still writing an answer.
 *
 * It is renewed in the background. While the answer streams, each renewal waits at the node, and
 * returns as soon as somebody begins to follow the answer or stops it.
 */

import type { LeaseResponse } from "./api.js";
import { Claim } from "./claim.js";
import type { Ending } from "./endings.js";
import { Deleted, NotFound } from "./errors.js";
import { read, type Received, type RequestOptions } from "./exchange.js";
import { warnOnce } from "./settings.js";
import type { Shared } from "./shared.js";

/** Time without a renewal after which a node presumes the worker dead. */
const LEASE_MS = 12_000;
const RENEW_MS = LEASE_MS / 2;
/** Minimum time between two renewals if the first reported no change. */
export const RETRY_MS = 1_000;

/** The part of `Context` that a lease uses to send requests. */
export interface Sender {
  readonly shared: Shared;
  send(method: string, path: string, options?: RequestOptions): Promise<Received>;
}

/** One worker's lease. With an id of the form `TURN:WORKER`, it also locks that turn. */
export class Lease {
  /** The newest message of the turn. */
  seq = 0;
  /** The seq of the worker's partial answer, as last reported by the node; 0 if there is none. */
  draftSeq = 0;
  isFollowed = false;
  isStopped = false;
  isHeld = false;
  /** Set if the context was deleted or purged. */
  error: Error | undefined;
  /** Called when a renewal changes the lease's state, as after a stop or a new follower. */
  onNews = () => {};

  readonly stopping = new AbortController();

  private readonly claim: Claim;
  private touchedAt = 0;
  private renewedAt = 0;
  private hasLapsed = false;
  private isListening = false;
  private isRenewing = false;
  private timer: ReturnType<typeof setTimeout> | undefined;

  /** The lease is released after `idleMs` without a `touch`, so a hung app blocks no question. */
  constructor(
    private readonly context: Sender,
    readonly id: string,
    private readonly idleMs = Infinity,
  ) {
    this.claim = new Claim(context, id);
  }

  /** Whether the lease may have expired, for example because the event loop was blocked. */
  get mayBeLost(): boolean {
    return !this.isHeld || this.hasLapsed || performance.now() > this.renewedAt + LEASE_MS;
  }

  /** Take the lease, or return false if another worker has the turn. */
  async acquire(): Promise<boolean> {
    const response = await this.send("POST", { body: { seq: this.seq } });
    if (!(response ? response.status !== "lost" : await this.claim.acquire())) return false;
    this.isStopped ||= response?.status === "stopped";
    this.hold();
    return true;
  }

  /** Begin to renew a lease that the node has just granted. */
  hold(): void {
    this.touchedAt = this.renewedAt = performance.now();
    [this.isHeld, this.hasLapsed] = [true, false];
    this.schedule(RENEW_MS);
  }

  /** Note that the app is still at work. */
  touch(): void {
    this.touchedAt = performance.now();
  }

  /**
   * Turn long polling on or off. It reports followers and stops at once, but holds a connection.
   */
  listen(isListening: boolean): void {
    if (isListening && !this.isListening) this.schedule(0);
    this.isListening = isListening;
  }

  /** Release the lease for other workers. The node stores `ending`, unless the answer has one. */
  async release(ending?: Ending): Promise<void> {
    if (!this.isHeld) return;
    this.drop();
    try {
      await this.send("DELETE", { query: { seq: this.seq, ending } });
      await this.claim.release();
    } catch (error) {
      if (!isGone(error)) throw error;
    }
  }

  /** Stop renewing, without a request. */
  drop(): void {
    this.isHeld = false;
    clearTimeout(this.timer);
  }

  private get idleInMs(): number {
    return this.touchedAt + this.idleMs - performance.now();
  }

  private schedule(ms: number): void {
    if (!this.isHeld || this.isRenewing) return;
    clearTimeout(this.timer);
    this.timer = setTimeout(() => this.keep(), Math.max(0, Math.min(ms, this.idleInMs)));
    (this.timer as any).unref?.(); // A turn that was never left must not keep Node.js running.
  }

  private async keep(): Promise<void> {
    const askedAt = performance.now();
    let hasNews = true;
    this.isRenewing = true;
    try {
      if (this.idleInMs > 0) {
        hasNews = await this.renew();
        this.renewedAt = askedAt;
      } else {
        console.warn(
          `contextstore: Giving up a turn that wrote nothing for ${this.idleMs} ms (answerMs).`,
        );
        await this.release("abandoned");
      }
    } catch (error) {
      if ((hasNews = isGone(error))) [this.error, this.isHeld] = [error as Error, false];
      else console.warn(`contextstore: A lease was not renewed. ${error}`);
    }
    this.isRenewing = false;
    if (hasNews) this.onNews();
    if (this.isStopped) this.stopping.abort();
    const pauseMs = !this.isWaiting ? RENEW_MS : hasNews ? 0 : RETRY_MS;
    this.schedule(askedAt + pauseMs - performance.now());
  }

  private get isWaiting(): boolean {
    return this.isListening && !this.isStopped;
  }

  /** Renew the lease. Returns whether its status, followers or draft have changed. */
  private async renew(): Promise<boolean> {
    const { seq, isFollowed: followed, draftSeq: draft_seq } = this;
    const waitMs = Math.min(RENEW_MS, 0.6 * this.context.shared.exchange.timeoutMs);
    const body = { seq, followed, draft_seq, wait_s: this.isWaiting ? waitMs / 1000 : 0 };
    this.hasLapsed = this.mayBeLost;
    const told = await this.send("PUT", { body });
    if (
      !told ||
      (told.status === "held" && told.followed === followed && told.draft_seq === draft_seq)
    ) {
      return false;
    }
    [this.isFollowed, this.draftSeq] = [told.followed, told.draft_seq];
    this.isStopped ||= told.status === "stopped";
    if (told.status === "lost") this.drop();
    return true;
  }

  /**
   * Send a lease request. Returns its JSON; undefined if empty, or if the cluster has no leases.
   */
  private async send(method: string, options: RequestOptions) {
    const sent = this.context.send(method, `/leases/${this.id}`, options);
    const response = await sent.catch(unlessUnsupported);
    return response?.text ? read<Required<LeaseResponse>>(response) : undefined;
  }
}

/** Rethrow an error, unless it means that the cluster does not support leases yet. */
export function unlessUnsupported(error: any): undefined {
  if (!["route_not_found", "unprocessable"].includes(error.code)) throw error;
  warnOnce(
    "The cluster has no leases until it is upgraded and finalized. Until then, followers get" +
      " only saved text, and a dead worker is noticed late.",
  );
}

/** Whether an error says that the context was deleted or purged. */
export function isGone(error: unknown): boolean {
  return error instanceof NotFound || error instanceof Deleted;
}
