// Hidden messages and a cleared context, against a real node.

import assert from "node:assert/strict";
import { test } from "node:test";

import { streamText } from "ai";
import { Conflict, runHistoryTool } from "contextstore-client";
import { load, respond } from "contextstore-client/ai-sdk";

import { mockModel } from "./models.mjs";
import { newChat, take } from "./support.mjs";

/** @type {(text: string) => any} */
const said = (text) => ({ id: text, role: "user", parts: [{ type: "text", text }] });

async function told() {
  const chat = newChat();
  await chat.append(["red", "tea", "sun"].map(said));
  return chat;
}

/** @param {import("contextstore-client").Context} chat */
const seen = async (chat) => (await chat.context()).messages.map(({ seq }) => seq);

test("a message is hidden by its id, and shown by its seq", async () => {
  const chat = await told();
  await chat.hide("tea");
  assert.deepEqual(await seen(chat), [1, 3]);
  assert.deepEqual((await chat.page({ branch: "visible" })).seqs, [1, 3]);
  assert.deepEqual((await chat.page()).hidden, [2]);
  const time = (await chat.page()).times[2];
  assert.deepEqual((await load(chat))[1].metadata, { stored: { seq: 2, time, hidden: true } });
  await chat.unhide(2);
  assert.deepEqual(await seen(chat), [1, 2, 3]);
  await assert.rejects(chat.hide("rain"), { name: "NotFound" });
});

test("a model cannot look up cleared messages until that is undone", async () => {
  const chat = await told();
  await chat.clear({ through: "tea" });
  assert.deepEqual([await seen(chat), (await chat.info()).cleared_seq], [[3], 2]);
  assert.match(await runHistoryTool(chat, "search_history", { query: "tea" }), /no match/);
  assert.match(await runHistoryTool(chat, "read_message", { seq: 2 }), /no message #2/);
  await chat.unclear();
  assert.match(await runHistoryTool(chat, "read_message", { seq: 2 }), /tea$/);
});

test("a stream reports what is hidden", async () => {
  const chat = await told();
  await chat.hide(3);
  /** @type {object[]} */
  const events = [];
  const onHidden = (/** @type {object} */ event) =>
    events.push(event) === 1 ? chat.clear() : chat.append(said("Bye."));
  await take(chat.follow({ afterSeq: 3, onHidden }), 1);
  assert.deepEqual(events, [
    { hidden: [[3, 3]], cleared_seq: 0 },
    { hidden: [[1, 3]], cleared_seq: 3 },
  ]);
});

test("after a clear the model gets only new questions, and answers no old one", async () => {
  const chat = newChat();
  const model = mockModel(["One.", "Two."]);
  const post = (/** @type {object} */ body) =>
    respond(chat, body, (window) => streamText({ model, ...window }));
  await (await post({ message: said("red") })).text();
  await chat.clear();
  assert.equal((await post({ message: said("red"), trigger: "regenerate-message" })).status, 409);
  await (await post({ message: said("tea") })).text();
  assert.equal(model.doStreamCalls[1].prompt.length, 1);
});

test("a hidden question gets no further answer, and its branch stays inactive", async () => {
  const chat = newChat();
  await (await chat.turn(said("red"))).append({ role: "assistant", content: "One." });
  await chat.append(said("tea"), { replaces: "red" });
  const { version } = await chat.hide("red");

  await assert.rejects(chat.turn(said("red"), { regenerate: "again" }), Conflict);
  const body = { message: said("red"), trigger: "regenerate-message" };
  assert.equal((await respond(chat, body, () => assert.fail())).status, 409);

  assert.equal((await chat.info()).version, version);
  assert.equal((await chat.turn(said("red"))).answer, "One.");
});
