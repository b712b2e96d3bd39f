// The client with a key that has the prefix `ts:` and limits. A Python test starts it.

import assert from "node:assert/strict";

import { AccessDenied, RateLimited, StorageLimitExceeded, Store } from "contextstore-client";
import { respond } from "contextstore-client/ai-sdk";

import { QUESTION, store, take } from "./support.mjs";

const whole = new Store({ prefix: "" });
await assert.rejects(whole.context("chat").append(QUESTION), AccessDenied);

const chat = store.context("chat");
await chat.append(QUESTION);
const fork = await chat.fork();
await chat.previewPolicy({ budget: 9000 });
const ids = async (/** @type {Store} */ of, prefix = "") =>
  (await take(of.list({ prefix }))).map(({ id }) => id);
assert.deepEqual(await ids(store), [(await chat.info()).id, (await fork.update()).id]);
assert.deepEqual(await ids(store, "ch"), ["chat"]);
assert.deepEqual(await ids(whole), ["ts:app:chat", `ts:app:${fork.id}`]);
const [found] = await store.search(QUESTION.content, { prefix: "ch", perContext: 1 });
assert.deepEqual([found.context_id, found.seq, found.snippet], ["chat", 1, QUESTION.content]);

const text = "word ".repeat(20_000);
await assert.rejects(chat.append({ role: "user", content: text }), StorageLimitExceeded);
const { prefix, usage, refused } = await store.key();
assert.deepEqual([prefix, usage.contexts, refused.storage_limit_exceeded], ["ts:", 2, 1]);

/** @type {any} */
const request = { message: { id: "long", role: "user", parts: [{ type: "text", text }] } };
assert.equal((await respond(store.context("page"), request, () => assert.fail())).status, 429);

await chat.update({ metadata: { user: 42 }, retention: "30d" });
await fork.update({ metadata: { user: 42 } });
assert.ok((await chat.info()).expires_at);
const user = { metadata: { user: 42 } };
const lines = (await (await store.export(user)).text()).trim().split("\n");
assert.deepEqual(
  lines.map((line) => JSON.parse(line).messages.length),
  [1, 1],
);
await assert.rejects(store.erase({}), TypeError);
// @ts-expect-error: JSON would drop the value, and so select all of the prefix.
await assert.rejects(store.erase({ prefix: "c", metadata: { user: undefined } }), TypeError);
assert.equal((await store.erase({ ...user, dryRun: true })).contexts, 2);
assert.deepEqual((await store.erase(user)).ids, ["chat", fork.id]);
const [event] = await take(store.audit({ contextId: "chat" }));
assert.deepEqual([event?.action, event?.key_name], ["purgeContext", "ts"]);

const slow = new Store({ apiKey: process.env.SLOW_KEY, retryMs: 1000 });
await slow.key();
await assert.rejects(slow.key(), RateLimited);
