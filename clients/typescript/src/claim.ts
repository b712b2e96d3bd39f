/**
 * Locks a turn in a cluster that has no leases yet: one of 0.2, or one that is not finalized.
 *
 * A worker claims the turn with an idempotency key, which only one worker can use. If it leaves, it
 * uses a second key, and the next claim is free. This module goes with the support of 0.2.
 */

import { Conflict } from "./errors.js";
import type { RequestOptions } from "./exchange.js";

/** How long a worker waits for each earlier one, which may have died. */
const TIMEOUT_MS = 120_000;

/** One worker's claim, for a lease with the id `TURN:WORKER`. */
export class Claim {
  private readonly beganAt = performance.now();
  private key = "";

  constructor(
    private readonly context: {
      send(method: string, path: string, options: RequestOptions): Promise<unknown>;
    },
    private readonly leaseId: string,
  ) {}

  /** Returns false if another worker has the turn. */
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

  /** Send a request. Returns false if another one has used its key. */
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
