// A program without error handling that writes and follows conversations until its input ends, while
// the nodes of CONTEXTSTORE_URL die. Each message has to be in the history and in the stream once.

import assert from "node:assert/strict";
import { once } from "node:events";

import { Store } from "contextstore-client";

const WRITERS = 4;
const END = "end";
const CHATS = ["js-1", "js-2", "js-3"];

const urls = process.env.CONTEXTSTORE_URL?.split(",") ?? [];
const content = (/** @type {string} */ text) => ({ role: "user", content: text });
let isOver = false;
let slowestMs = 0;
/** @type {Record<string, string[]>} */
const appended = Object.fromEntries(CHATS.map((id) => [id, []]));

/** @param {string} id */
async function follow(id) {
  const texts = [];
  for await (const { parts } of new Store({ timeoutMs: 2_000 }).context(id).follow()) {
    texts.push(`${parts[0]?.text}`);
    if (texts.at(-1) === END) break;
  }
  return texts;
}

/** @param {number} writer */
async function write(writer) {
  const baseUrl = [...urls.slice(writer % urls.length), ...urls.slice(0, writer % urls.length)];
  const store = new Store({ baseUrl, timeoutMs: 2_000 });
  for (let count = 0; !isOver; count++) {
    for (const id of CHATS) {
      const chat = store.context(id);
      const text = `${writer}-${count}`;
      const began = performance.now();
      const { version } = await chat.append(content(text)); // only the client's keys prevent repeats
      slowestMs = Math.max(slowestMs, performance.now() - began);
      appended[id]?.push(text);
      const window = await chat.window("openai");
      assert(window.version >= version, `${id}: a window is older than the append before it`);
    }
  }
}

const followed = Promise.all(CHATS.map(follow));
const written = Promise.all(Array.from({ length: WRITERS }, (_, writer) => write(writer)));
process.stdin.resume();
await Promise.race([once(process.stdin, "end"), written, followed]);
isOver = true;
await written;

const store = new Store();
for (const id of CHATS) await store.context(id).append(content(END));
const streams = await followed;
for (const [index, id] of CHATS.entries()) {
  const history = [];
  for await (const { parts } of store.context(id).history()) history.push(parts[0]?.text);
  assert.deepEqual(history.toSorted(), [...(appended[id] ?? []), END].toSorted(), id);
  assert.deepEqual(streams[index], history, id);
}
const count = Object.values(appended).flat().length;
console.log(JSON.stringify({ appended: count, slowest_s: slowestMs / 1000 }));
