// A store on the node of CONTEXTSTORE_URL, which the Python tests start.

import { createHash } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

import { Store } from "contextstore-client";

export const store = new Store();
export const QUESTION = { role: "user", content: "Where is my order?" };
export const ANSWER = { role: "assistant", content: "On its way." };

let count = 0;

/** A context that does not exist yet. */
export function newChat(settings = {}) {
  return store.context(`chat-${Date.now()}-${++count}`, settings);
}

/**
 * The first items of an iterator, which is ended then.
 *
 * @template T
 * @param {AsyncIterable<T>} items
 * @param {number} [limit]
 */
export async function take(items, limit = Infinity) {
  const found = [];
  for await (const item of items) {
    found.push(item);
    if (found.length === limit) break;
  }
  return found;
}

/**
 * The share TEST_EFFORT of `count` seeds, but at least 2.
 *
 * @param {number} count
 */
export function seeds(count) {
  const length = Math.max(2, Math.round(count * Number(process.env.TEST_EFFORT ?? 0.1)));
  return Array.from({ length }, (_, seed) => seed);
}

/**
 * A function that chooses from a list, always alike for a seed.
 *
 * @param {number} seed
 */
export function seededChoice(seed) {
  let drawn = 0;
  return /** @type {<T>(options: T[]) => T} */ (
    (options) => {
      const hash = createHash("sha256").update(`${seed} ${drawn++}`).digest();
      return options[hash.readUInt32BE() % options.length];
    }
  );
}

/**
 * A store that counts its requests. With a seed, some of its writes are slow.
 *
 * @param {number} [seed]
 */
export function network(seed) {
  const choose = seededChoice(seed ?? 0);
  const counted = {
    requests: 0,
    store: new Store({
      async fetch(url, init) {
        if (!`${url}`.endsWith("/v1/live")) counted.requests++; // Heartbeats depend on the time.
        if (seed !== undefined && init?.method !== "GET") await sleep(choose([0, 0, 2, 20]));
        return fetch(url, init);
      },
    }),
  };
  return counted;
}

/** @param {() => unknown} condition */
export async function until(condition) {
  for (const end = Date.now() + 60_000; Date.now() < end; await sleep(20)) {
    if (await condition()) return;
  }
  throw new Error(`Timed out while waiting for ${condition}`);
}
