/** What all contexts of a client share. */

import type { WindowCache } from "./cache.js";
import { SavedForms } from "./deltas.js";
import type { Exchange } from "./exchange.js";

/** Number of contexts whose settings a client remembers, so that it does not send them again. */
const APPLIED_MAX = 10_000;

export class Shared {
  /** A fingerprint of the settings of each context that need not be sent again. */
  readonly applied = new Map<string, string>();
  readonly saved = new SavedForms();

  constructor(
    readonly exchange: Exchange,
    readonly windows: WindowCache,
    readonly ticket?: (contextId: string) => Promise<string>,
  ) {}

  remember(id: string, settings: string): void {
    if (this.applied.size >= APPLIED_MAX) this.applied.clear();
    this.applied.set(id, settings);
  }
}
