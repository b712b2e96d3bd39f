// Each call gets the window for its own settings. SECOND_URL may name another node of the cluster.

import assert from "node:assert/strict";
import { test } from "node:test";

import { NotFound, Store } from "contextstore-client";

import { newChat, QUESTION, store } from "./support.mjs";

const ANSWER = { role: "assistant", content: "On its way. ".repeat(100) };
const TOOLS = [
  { name: "track", description: "Tracks a parcel.", input_schema: { type: "object" } },
];
const ENGLISH = { model: "gpt-5.2", instructions: "English", tools: TOOLS };
const GERMAN = { model: "gpt-4", instructions: "German" };
const second = new Store({ baseUrl: process.env.SECOND_URL, discover: false });

/** @param {number} count */
const turns = (count) => Array(count).fill([QUESTION, ANSWER]).flat();

test("a window grows back after a smaller model has read it", async () => {
  const chat = newChat({ model: "gpt-5.2" });
  await chat.append(turns(60));

  const small = await store.context(chat.id, { model: "gpt-4" }).window("openai");
  const large = await chat.window("openai");

  assert.ok(small.token_budget === 6144 && small.request.messages.length < 30);
  assert.deepEqual(large.request.messages, turns(60));
});

test("two workers each get their own settings", async () => {
  const english = newChat(ENGLISH);
  const german = second.context(english.id, GERMAN);
  await english.append(turns(20));
  const work = async (/** @type {number} */ number) => {
    const window = await (number % 2 ? german : english).step("openai", QUESTION);
    const { messages } = window.request;
    assert.equal(messages[0].content, number % 2 ? "German" : "English");
    assert.equal(window.token_budget, number % 2 ? 6144 : 204_000);
    assert.equal(messages.length > window.last_seq, number % 2 === 0);
  };

  for (const number of [0, 1, 2, 3]) await work(number);
  await Promise.all(Array.from({ length: 12 }, (_, number) => work(number)));

  assert.equal((await english.info()).last_seq, 56);
});

test("a step with unchanged settings is one request without the tools", async () => {
  for (const settings of [ENGLISH, GERMAN]) {
    const { id } = newChat();
    await second.context(id, settings).append(QUESTION);
    /** @type {string[]} */
    const bodies = [];
    const counting = new Store({
      discover: false,
      fetch: (url, init) => (bodies.push(String(init?.body)), fetch(url, init)),
    });

    const window = await counting.context(id, settings).step("openai", [ANSWER, QUESTION]);

    assert.equal("tools" in window.request, settings === ENGLISH);
    assert.ok(bodies.length === 1 && /On its way/.test(bodies[0]) && !/Tracks/.test(bodies[0]));
  }
});

test("an update replaces the settings of its object", async () => {
  const chat = newChat(ENGLISH);
  await chat.append(QUESTION);

  await chat.update({ instructions: "French" });

  for (const each of [await chat.fork(), chat]) {
    assert.equal((await each.window("openai")).request.messages[0].content, "French");
  }
});

test("an answer does not bring back a chat to which its handle has only appended", async () => {
  const chat = newChat();
  await chat.append(QUESTION);
  await store.context(chat.id).delete({ purge: true });

  await assert.rejects(chat.append(ANSWER), NotFound);
});

test("an answer does not bring back an erased chat, also without its window", async () => {
  const response = { choices: [{ message: ANSWER }], usage: { prompt_tokens: 9 } };
  for (const settings of [{}, GERMAN, ENGLISH]) {
    const chat = newChat(settings);
    await chat.step("openai", QUESTION);
    await second.context(chat.id).delete({ purge: true });

    await assert.rejects(chat.append(ANSWER), NotFound);
    await assert.rejects(store.context(chat.id, settings).append(response), NotFound);

    assert.equal((await chat.append(QUESTION)).seq, 1);
  }
});

test("a step without a format gets an error that says what to write", async () => {
  // @ts-expect-error The format is missing.
  await assert.rejects(newChat().step(QUESTION), /step\("openai", message\)/);
});

test("the settings have the names of fit", async () => {
  const chat = newChat({ tokenizer: "cl100k_base", triggerRatio: 0.8, targetRatio: 0.3 });
  await chat.append(QUESTION);
  const { tokenizer, trigger_ratio, target_ratio } = await chat.info();
  assert.deepEqual([tokenizer, trigger_ratio, target_ratio], ["cl100k_base", 0.8, 0.3]);
});

test("a string is a strategy that needs no config, or else a stored policy", async () => {
  for (const [name, strategy] of Object.entries({ helpdesk: "manual", semantic: "last_n" })) {
    await fetch(`${process.env.CONTEXTSTORE_URL?.split(",")[0]}/v1/policies/${name}`, {
      method: "PUT",
      headers: { "Content-Type": "application/json" },
      body: JSON.stringify({ strategy }),
    });
  }
  const chosen = [];
  for (const policy of ["auto", "helpdesk", "semantic", { ref: "semantic" }]) {
    chosen.push((await newChat().update({ policy })).policy.ref);
  }
  assert.deepEqual(chosen, [undefined, "helpdesk", undefined, "semantic"]);
  await assert.rejects(newChat({ policy: "skip_parts" }).append(QUESTION), /"config": {"kinds"/);
});
