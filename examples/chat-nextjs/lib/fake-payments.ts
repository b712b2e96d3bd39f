/** Stands in for your payment provider, which pays once for a key. */

import { setTimeout } from "node:timers/promises";

// Next.js loads this module once for each of its bundles.
const usedKeys = ((globalThis as { usedKeys?: Set<string> }).usedKeys ??= new Set());

/** Returns whether it has paid. */
export async function payBack(_order: string, { idempotencyKey }: { idempotencyKey: string }) {
  const isNew = !usedKeys.has(idempotencyKey);
  usedKeys.add(idempotencyKey);
  await setTimeout(2_000);
  return isNew;
}
