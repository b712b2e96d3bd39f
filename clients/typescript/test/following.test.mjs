// A stream gives each message once, over any number of connections. The node is played.

import assert from "node:assert/strict";
import { test } from "node:test";

import { AccessDenied } from "contextstore-client";
import { Exchange } from "../dist/esm/exchange.js";
import { follow } from "../dist/esm/following.js";
import { Events } from "../dist/esm/sse.js";
import { take } from "./support.mjs";

const GONE = '{"error":"context_not_found","message":"","details":{}}';

/**
 * @param {string} name
 * @param {object} data
 */
const event = (name, data) => `event: ${name}\r\ndata: ${JSON.stringify(data)}\r\n\r\n`;

/**
 * Follow a node that gives these responses, one a connection, and then says that the context is gone.
 *
 * @param {(string | Response)[]} responses
 */
async function play(responses, afterSeq = 0) {
  /** @type {(string | null)[]} */
  const cursors = [];
  const exchange = new Exchange(["http://n"], {}, 10_000, 60_000, {
    async fetch(url) {
      const response = responses[cursors.length] ?? new Response(GONE, { status: 404 });
      cursors.push(new URL(`${url}`).searchParams.get("cursor"));
      return response instanceof Response ? response : new Response(response);
    },
    sleep: async () => {},
  });
  const messages = await take(follow(exchange, "/c", undefined, { afterSeq }));
  return { seqs: messages.map(({ seq }) => seq), cursors };
}

test("events may be cut anywhere", () => {
  const bytes = new TextEncoder().encode(
    ': hello\n\nid: 1\r\nevent: message\r\ndata: {"a":"ü: b"}\r\n\r\nid: 2\n\ndata:x\n\n',
  );
  for (let cut = 0; cut < bytes.length; cut++) {
    const events = new Events();
    const found = [...events.in(bytes.subarray(0, cut)), ...events.in(bytes.subarray(cut))];
    assert.deepEqual(found, [
      ["message", '{"a":"ü: b"}', "1"],
      ["message", "x", undefined],
    ]);
  }
});

test("the data of an event may have Unicode's line separator", () => {
  const bytes = new TextEncoder().encode("data: a\u2028b\n\n");
  assert.deepEqual([...new Events().in(bytes)], [["message", "a\u2028b", undefined]]);
});

test("a new connection goes on after the last message", async () => {
  const first = event("message", { seq: 7 });
  const played = await play([
    first + "event: message\ndata: {",
    first + event("message", { seq: 8 }),
  ]);
  assert.deepEqual(played, { seqs: [7, 8], cursors: ["0", "7", "8"] });
});

test("a message that grew comes again", async () => {
  const grown = event("message", { seq: 1, revision: 1 });
  const { seqs } = await play([event("message", { seq: 1 }) + grown, grown]);
  assert.deepEqual(seqs, [1, 1]);
});

test("an earlier message that grew comes once, and the cursor stays", async () => {
  const [first, second, third] = [1, 2, 3].map((seq) => event("message", { seq }));
  const [grown, again] = [1, 2].map((revision) => event("message", { seq: 1, revision }));
  const played = await play([
    first + second + grown,
    grown + second + third + event("branch", { keep_seq: 1 }) + again + second,
  ]);
  assert.deepEqual(played, { seqs: [1, 2, 1, 3, 1, 2], cursors: ["0", "2", "2"] });
});

test("skipped messages are read on a new connection", async () => {
  const gap = event("gap", { from_seq: 2, to_seq: 5 }) + event("message", { seq: 6 });
  const played = await play([event("message", { seq: 1 }) + gap, event("message", { seq: 2 })]);
  assert.deepEqual(played, { seqs: [1, 2], cursors: ["0", "1", "2"] });
});

test("a follower of new messages gets each one that comes or grows after its beginning", async () => {
  for (const [open, seqs] of /** @type {const} */ ([
    [1, [4, 5]],
    [null, [5]],
  ])) {
    const state = event("context", {
      head_seq: 4,
      open_revision: open,
      open_seqs: open ? [4] : [],
    });
    const old = event("message", { seq: 4, revision: 1 });
    const grown = event("message", { seq: 4, revision: 2 });
    const played = await play(
      [state, (open ? old + grown : old) + event("message", { seq: 5 })],
      -1,
    );
    assert.deepEqual(played, { seqs, cursors: ["-1", "4", "5"] });
  }
});

test("a stream ends with its context, and with an error that stays", async () => {
  const purged = await play([event("message", { seq: 1 }) + event("purged", {})]);
  assert.deepEqual(purged, { seqs: [1], cursors: ["0"] });
  await assert.rejects(play([new Response("", { status: 401 })]), AccessDenied);
});
