// Calls survive lost responses and busy nodes. The nodes are played, in virtual time.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Unavailable } from "contextstore-client";
import { Exchange } from "../dist/esm/exchange.js";

const LOST = new TypeError("fetch failed", { cause: { code: "ECONNREFUSED" } });
const OK = () => new Response("{}");

/** @param {string} [retryAfter] */
const busy = (retryAfter) => () =>
  new Response('{"error":"unavailable","message":"Wait.","details":{}}', {
    status: 503,
    headers: retryAfter ? { "Retry-After": retryAfter } : {},
  });

/**
 * A call whose outcomes a test gives. The last one repeats.
 *
 * @param {number} nodes
 * @param {(Error | (() => Response))[]} outcomes
 */
async function play(nodes, outcomes, retryMs = 60_000) {
  let now = 0;
  /** @type {string[]} */
  const asked = [];
  const keys = new Set();
  /** @type {number[]} */
  const paused = [];
  const urls = Array.from({ length: nodes }, (_, number) => `http://n${number}`);
  const exchange = new Exchange(urls, {}, 10_000, retryMs, {
    async fetch(url, init) {
      asked.push(new URL(`${url}`).host);
      keys.add(new Headers(init?.headers).get("Idempotency-Key"));
      const outcome = outcomes[Math.min(asked.length, outcomes.length) - 1];
      if (outcome instanceof Error) throw outcome;
      return outcome();
    },
    now: () => now,
    async sleep(ms) {
      now += ms;
      paused.push(ms);
    },
    random: () => 0.5,
  });
  await exchange.send({ method: "POST", path: "/x", body: "{}", key: "key" });
  return { asked, keys: [...keys], paused, now };
}

test("another node is asked at once, with the same key", async () => {
  const { asked, keys, now } = await play(3, [LOST, busy("5"), OK]);
  assert.deepEqual([asked, keys], [["n0", "n1", "n2"], ["key"]]);
  assert(now < 200);
});

test("a node is left alone for as long as it asks", async () => {
  const alone = await play(1, [busy("5"), OK]);
  assert(alone.now > 5_000 && alone.now < 5_100);
  const { now } = await play(2, [busy("5"), busy("7"), OK]);
  assert(now >= 5_000 && now < 6_000);
});

test("after an overload, no node is asked before the pause and some jitter", async () => {
  const body = '{"error":"overloaded","message":"Wait.","details":{}}';
  const overloaded = () => new Response(body, { status: 503, headers: { "Retry-After": "4" } });
  assert.deepEqual((await play(3, [overloaded, OK])).paused, [5_000]);
});

test("pauses grow, and end with the last error", async () => {
  await assert.rejects(play(1, [LOST], 20_000), (error) => {
    assert(error instanceof Unavailable);
    assert.match(error.message, /http:\/\/n0 does not respond: ECONNREFUSED/);
    assert.equal(error.key, "key");
    return true;
  });
  const { paused } = await play(1, [...Array(9).fill(LOST), OK]);
  assert.deepEqual(
    paused,
    paused.toSorted((one, other) => one - other),
  );
  assert(paused[8] > 10 * paused[0]);
});

test("a page may wait for as long as it is open", async () => {
  const { now } = await play(1, [...Array(2_000).fill(LOST), OK], Infinity);
  assert(now > 2_000_000);
});

test("a call that waits says so", async (context) => {
  const warn = context.mock.method(console, "warn", () => {});
  await play(2, [...Array(5).fill(LOST), OK]);
  assert.equal(warn.mock.callCount(), 1);
  assert.match(warn.mock.calls[0].arguments[0], /http:\/\/n1 does not respond.* Retrying for 60 s/);
});
