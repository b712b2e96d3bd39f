/** The answers that one client writes in the background, and its shutdown. */

import type { Runtime } from "./exchange.js";

/** How long a client that closes waits for the store to mark the answers that it gives up. */
const LEAVE_MS = 2_000;
/** The most that the answers which wait for the store may hold together. */
const WAITING_BYTES_MAX = 256 * 2 ** 20;

export class Worker {
  /** A worker is `leaving` while its answers finish a step, and `closed` once their time is up. */
  private state: "working" | "leaving" | "closed" = "working";
  /** Each takeover that the app has got, with the end of its answer once `respond` has begun it. */
  readonly takeovers = new WeakMap<object, Promise<unknown> | undefined>();
  private readonly running = new Set<Promise<unknown>>();
  private readonly listeners = new Set<() => void>();
  private readonly working = new AbortController();
  private waitingBytes = 0;
  private closing: Promise<void> | undefined;

  constructor(
    private readonly runtime: Runtime,
    readonly app: string | undefined,
  ) {}

  /** Whether another worker is to do each answer's next step. */
  get handsOver(): boolean {
    return this.state !== "working" && Boolean(this.app);
  }

  /** Aborted when the shutdown begins. */
  get leaving(): AbortSignal {
    return this.working.signal;
  }

  get isClosed(): boolean {
    return this.state === "closed";
  }

  /** Call `listener` when the time of a shutdown is up. Returns a function that undoes this. */
  onClosed(listener: () => void): () => void {
    this.listeners.add(listener);
    return () => void this.listeners.delete(listener);
  }

  /** Let `close` wait for this work. The result never rejects. */
  track(work: Promise<unknown>): Promise<unknown> {
    const ended: Promise<unknown> = work.catch(() => {}).then(() => this.running.delete(ended));
    this.running.add(ended);
    return ended;
  }

  /** Count the memory of a write that waits for the store. Returns false if there is no room. */
  reserve(bytes: number): boolean {
    if (this.waitingBytes + bytes > WAITING_BYTES_MAX) return false;
    this.waitingBytes += bytes;
    return true;
  }

  /** See `Store.close`. */
  close(shutdownMs: number): Promise<void> {
    return (this.closing ??= this.shutDown(shutdownMs));
  }

  private async shutDown(shutdownMs: number): Promise<void> {
    this.state = "leaving";
    this.working.abort();
    await this.drain(shutdownMs);
    this.state = "closed";
    this.listeners.forEach((listener) => listener());
    await this.drain(LEAVE_MS);
  }

  private async drain(timeoutMs: number): Promise<void> {
    const done = new AbortController();
    const finish = async () => {
      while (this.running.size) await Promise.all(this.running);
    };
    await Promise.race([finish(), this.runtime.sleep(timeoutMs, done.signal)]);
    done.abort();
  }
}
