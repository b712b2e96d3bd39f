/**
 * Locks a turn in a cluster without leases: it runs 0.2, or its upgrade is not finalized.
 *
 * A worker claims the turn with an idempotency key, which only one worker can use. If it leaves, it
 * uses a second key, and the next claim is free. Remove this module when 0.2 support ends.
 */

import { Conflict } from "./errors.js";
import type { RequestOptions } from "./exchange.js";

/** How long to wait for each earlier worker's claim before assuming that the worker has died. */
const TIMEOUT_MS = 120_000;

/** One worker's lock on answering a question. It stands in for the lease `TURN:WORKER`. */
export class Claim {
  private readonly beganAt = performance.now();
  private key = "";

  constructor(
    private readonly context: {
      send(method: string, path: string, options: RequestOptions): Promise<unknown>;
    },
    private readonly leaseId: string,
  ) {}

  /** Try to lock the turn. Returns false if another worker holds it. */
  async acquire(): Promise<boolean> {
    const first = `lease-${this.leaseId.split(":")[0]}`;
    for (let attempt = 0, waitedMs = performance.now() - this.beganAt; waitedMs >= 0; attempt++) {
      const key = attempt ? `${first}-${attempt}` : first;
      if (await this.use(key)) {
        this.key = key;
        return true;
      }
      const body = { message: { role: "user", content: "?" }, if_seq: 0 }; // It is always refused.
      const hasLeft = !(await this.isFree("POST", "/messages", { body, key: `${key}-left` }));
      if (!hasLeft) waitedMs -= TIMEOUT_MS;
    }
    return false;
  }

  async release(): Promise<void> {
    if (this.key) await this.use(`${this.key}-left`);
  }

  private use(key: string): Promise<boolean> {
    const body = { metadata: { [`lease ${this.leaseId}`]: null } }; // This field never existed.
    return this.isFree("PATCH", "/metadata", { body, key });
  }

  /** Send a request. Returns false if a different request has used its idempotency key. */
  private async isFree(method: string, path: string, options: RequestOptions): Promise<boolean> {
    try {
      await this.context.send(method, path, options);
      return true;
    } catch (error) {
      if (!(error instanceof Conflict)) throw error;
      return error.code !== "idempotency_conflict";
    }
  }
}
