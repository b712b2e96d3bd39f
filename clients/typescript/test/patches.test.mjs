// The cache of windows, and the step, against a real node.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Store, WindowNotRead } from "contextstore-client";
import { WindowCache } from "../dist/esm/cache.js";
import { ANSWER, newChat, QUESTION } from "./support.mjs";

const whole = new Store({ windowCacheBytes: 0 });
const tools = [{ name: "look", description: "Looks.", input_schema: { type: "object" } }];

/** @param {number} number */
function said(number) {
  return { role: number % 2 ? "assistant" : "user", content: `${number} ${"word ".repeat(100)}` };
}

/** @param {any} value */
function spoil(value) {
  if (!value || typeof value !== "object") return;
  for (const name of Object.keys(value)) {
    spoil(value[name]);
    value[name] = "spoiled";
  }
}

for (const format of /** @type {const} */ (["openai-responses", "anthropic", "gemini", "parts"])) {
  test(`a step is one small response, and an app may change its windows: ${format}`, async () => {
    /** @type {number[]} */
    let sizes = [];
    const store = new Store({
      async fetch(url, init) {
        const response = await fetch(url, init);
        sizes.push(Number(response.headers.get("Content-Length")));
        return response;
      },
    });
    const chat = store.context(newChat().id, { instructions: "Be brief.", tools });
    spoil(await chat.step(format, said(0)));
    for (let number = 1; number < 12; number++) {
      sizes = [];
      const { appended, ...window } = await chat.step(format, said(number));

      assert.deepEqual([appended.seq, sizes.length], [number + 1, 1]);
      // Claude's cache marks move in the last three messages.
      assert.ok(Number(sizes[0]) < (format === "anthropic" ? 4000 : 2000));
      assert.deepEqual(window, await whole.context(chat.id).window(format));
      spoil(window);
      spoil(await chat.window(format));
    }
  });
}

test("concurrent steps each get their own window", async () => {
  const chat = newChat();
  await chat.step("parts", said(0));
  const windows = await Promise.all([1, 2, 3, 4, 5, 6].map((n) => chat.step("parts", said(n))));

  const { messages } = await whole.context(chat.id).window("parts");
  for (const each of windows) assert.deepEqual(each.messages, messages.slice(0, each.version));
});

test("the cache keeps its limit, and forgets a context", () => {
  const cache = new WindowCache(5000);
  for (let number = 0; number < 30; number++) {
    const key = `c?${number}`;
    cache.complete(key, cache.get(key), { base: "b", keep: {}, messages: [said(number)] });
    assert.ok(cache.bytes > 0 && cache.bytes <= 5000);
  }
  cache.forget("c");
  assert.equal(cache.bytes, 0);
});

test("a patched window counts as much as the same window read whole", () => {
  const [patched, fresh] = [new WindowCache(50_000), new WindowCache(50_000)];
  const read = (/** @type {WindowCache} */ cache, /** @type {object} */ patch) =>
    cache.complete("c?", cache.get("c?"), { base: "b", keep: {}, ...patch });
  read(patched, { tools, messages: [said(0), said(1), said(2)] });
  read(patched, { keep: { tools: true, messages: 1 }, messages: [QUESTION] });
  read(fresh, { tools, messages: [said(0), QUESTION] });

  assert.equal(patched.bytes, fresh.bytes);
});

test("a member named __proto__ is copied like any other", () => {
  const cache = new WindowCache(5000);
  const messages = () => JSON.parse('[{"__proto__": {"a": 1}}]');
  spoil(cache.complete("c?", cache.get("c?"), { base: "b", keep: {}, messages: messages() }));

  const window = cache.complete("c?", cache.get("c?"), { base: "b", keep: { messages: true } });
  assert.deepEqual(window.messages, messages());
});

test("a step without its window reads it, or says that it has appended", async () => {
  let refusesReads = false;
  const store = new Store({
    retryMs: 0,
    async fetch(url, init) {
      if (new URL(`${url}`).pathname.endsWith("/context"))
        return refusesReads ? new Response("", { status: 503 }) : fetch(url, init);
      const { window, ...appended } = /** @type {any} */ (await (await fetch(url, init)).json());
      return Response.json(appended, { status: 201 });
    },
  });
  const chat = store.context(newChat().id);
  assert.deepEqual((await chat.step("openai", QUESTION)).messages, [QUESTION]);

  refusesReads = true;
  await assert.rejects(
    chat.step("openai", ANSWER),
    (error) => error instanceof WindowNotRead && error.appended.seq === 2,
  );
});

test("a step of a turn returns the window and ends the turn", async () => {
  const turn = await newChat().turn({ id: "q", ...QUESTION });
  const window = await turn.step("openai", ANSWER);
  assert.deepEqual([turn.answer, window.messages.at(-1)], [ANSWER.content, ANSWER]);
});
