// @ts-nocheck
// Only its owner and the app's staff decide a chat's life, and nothing reaches its next one.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";

import { runHistoryTool, Store } from "contextstore-client";
import { openChat, respond } from "contextstore-client/ai-sdk";

import { mockModel } from "./models.mjs";
import { askWith, question, say, shown, team } from "./people.mjs";
import { newChat, store, until } from "./support.mjs";

const NOT_FOUND = { name: "NotFound" };
const ANSWER = { role: "assistant", content: "For Ann." };

/** Purge a chat, and let Bob begin one with its id. Returns a check that his is untouched. */
async function passToBob({ id }) {
  const staff = store.context(id);
  await staff.delete({ purge: true });
  await say(staff, "Bob's", ["Fine."], { owner: "bob" });
  const before = await staff.info();
  return async () => {
    assert.deepEqual(await staff.info(), before);
    assert.deepEqual(await shown(staff), ["Bob's", "Fine."]);
  };
}

test("a member changes no retention, and no call shortens that of update", async () => {
  const { id, users, ann, staff } = await team();
  const bob = await openChat(store, id, users.bob, "create", { retention: "24h" });

  await say(bob, "Hello", ["Hi."]);
  await bob.step("openai", question("More"));
  assert.equal((await staff.info()).expires_at, undefined);

  await ann.update({ retention: "30d" });
  await say(await openChat(store, id, users.ann, "create", { retention: "24h" }), "Mine", ["Yes."]);
  assert.equal((await staff.info()).retention, "30d");
});

test("restore undoes the time to purge, and prolongs nothing", async () => {
  const { ann, staff } = await team();
  const { updated_at } = await staff.info();

  await ann.delete({ purgeAfter: "30d" });
  const { tombstoned_at, expires_at } = await staff.info();
  assert.equal(Date.parse(expires_at) - Date.parse(tombstoned_at), 30 * 86_400_000);

  const restored = await ann.restore();
  assert.deepEqual([restored.expires_at, restored.updated_at], [undefined, updated_at]);
  await ann.delete();
  assert.equal((await staff.info()).expires_at, undefined);
});

test("late work does not reach the next chat", async () => {
  const chat = newChat();
  const window = await chat.step("openai", question("Ann's"));
  await chat.info();
  const check = await passToBob(chat);

  for (const work of [
    () => store.context(chat.id).append(ANSWER, { window }),
    () => chat.append(ANSWER),
    () => chat.reportUsage({ prompt_tokens: 90 }, window),
    () => chat.compact({ role: "user", content: "About Ann." }, { covers: [1, 1] }),
    () => chat.update({ metadata: { suggested_title: "Ann's", suggested_title_seq: 1 } }),
  ]) {
    await assert.rejects(work, NOT_FOUND);
  }
  await check();
});

for (const [beginning, begin] of Object.entries({
  "a question": (chat) => chat.append(question("Ann's")),
  "a turn": (chat) => say(chat, "Ann's", ["Hi."], { owner: "ann" }),
  "a window and its own purge": (chat) =>
    chat.step("openai", question("Ann's")).then(() => chat.delete({ purge: true })),
})) {
  test(`whatever follows ${beginning} stays in its chat`, async () => {
    const chat = newChat();
    await begin(chat);
    const check = await passToBob(chat);

    for (const work of [
      () => chat.append(ANSWER),
      () => chat.compact({ role: "user", content: "About Ann." }, { throughSeq: 2 }),
      () => chat.withdraw(2, "No."),
      () => chat.patchMessageMetadata(2, { rating: 1 }),
      () => runHistoryTool(chat, "remember", { text: "Is called Ann." }),
    ]) {
      await assert.rejects(work, NOT_FOUND);
    }
    assert.doesNotMatch(await runHistoryTool(chat, "search_history", { query: "Bob's" }), /Bob/);
    assert.doesNotMatch(await runHistoryTool(chat, "read_message", { seq: 1 }), /Bob/);
    await check();
  });
}

test("a turn stays in its chat", async () => {
  const chat = newChat({ instructions: "Ann's." });
  const turn = await chat.turn(question("Ann's"));
  await turn.append(ANSWER);
  const check = await passToBob(chat);

  await assert.rejects(turn.window("openai"), NOT_FOUND);
  await check();
});

for (const options of [{}, { owner: "ann" }]) {
  test(`an answer stays in its chat, with ${JSON.stringify(options)}`, async () => {
    const chat = newChat();
    let check;
    const ask = async (window) => {
      check = await passToBob(chat);
      return askWith(mockModel(["For Ann."]))(window);
    };
    let stored;
    const all = { ...options, onError: () => "", waitUntil: (ended) => (stored = ended) };

    const page = await (await respond(chat, { message: question("Ann's") }, ask, all)).text();
    await stored;

    assert.doesNotMatch(page, /Fine/);
    await check();
  });
}

test("a takeover stays in its chat", async (context) => {
  const chat = newChat();
  const worker = new Store({ app: chat.id });
  context.after(() => worker.close());
  const body = { token: "t", message: question("Ann's"), recovery: { app: chat.id } };
  await chat.send("POST", "/turns", { body, query: { create: true } });
  await chat.send("POST", "/turns/t/messages", { body: { hand_over: true } });
  let check, found;

  const resume = async (takeover) => {
    check = await passToBob(chat);
    found = await takeover.chat.window("openai").catch(({ name }) => name);
  };
  await until(() => worker.takeOver(resume));

  assert.equal(found, "NotFound");
  await check();
});

test("a bot's handle works after a purge", async () => {
  const chat = newChat();
  const purge = () => store.context(chat.id).delete({ purge: true });
  for (const owner of [{}, { owner: "ann" }, {}]) {
    await say(chat, "Hello", ["Hi."], owner);
    await chat.append(ANSWER);
    await purge();
    await (await chat.turn(question("Again"))).append(ANSWER);
    await purge();
    await chat.append(question("More"));
    await chat.append(ANSWER);
    await chat.append(ANSWER, { window: await chat.window("openai") });
    assert.equal((await chat.info()).last_seq, 3);
    await purge();
  }
});

test("every way to create a chat leaves the same chat", async () => {
  const settings = {
    model: "gpt-4o",
    budget: 20_000,
    instructions: "Be brief.",
    policy: "last_n",
    retention: "30d",
    metadata: { user: "ann", plan: "pro" },
  };
  const found = [];
  for (const create of [
    (id) => openChat(store, id, "ann", "create", settings),
    (id) => store.context(id, settings).update(),
    (id) => store.context(id, settings).append(question("Hello")),
    (id) => say(store.context(id, settings), "Hello", ["Hi."], { owner: "ann" }),
  ]) {
    const job = store.context(randomUUID());
    await create(job.id);
    const { messages, token_budget } = await job.step("openai", question("Later"));
    assert.deepEqual([messages[0].content, token_budget], ["Be brief.", 20_000]);
    const { own_settings, instructions, retention, metadata } = await job.info();
    found.push({ own_settings, instructions, retention, metadata });

    const later = store.context(job.id, { instructions: "Be kind.", retention: "24h" });
    assert.equal((await later.window("openai")).messages[0].content, "Be kind.");
    assert.equal((await later.info()).retention, "24h");
  }
  for (const chat of found) assert.deepEqual(chat, found[0]);
});
