// @ts-nocheck
// What becomes of the calls that are running when an answer is stopped.

import { until } from "./browser.mjs";
import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";

import * as ai from "ai";
import { MockLanguageModelV4 } from "ai/test";
import { Store, ToolError } from "contextstore-client";
import { load, respond, stop } from "contextstore-client/ai-sdk";

import { mockModel } from "./models.mjs";
import { outline, Page } from "./pages.mjs";
import { newChat } from "./support.mjs";

const inputSchema = ai.jsonSchema({ type: "object" });
const UNKNOWN = /^pay: The outcome of this call is unknown/;

function gate() {
  let open;
  const opened = new Promise((resolve) => (open = resolve));
  return { open, opened };
}

/** Ask a question, whose model calls `pay`. Without `isGuarded`, only the SDK gets the tool. */
function begin(execute, { isGuarded, chat = newChat(), ...more } = {}) {
  const model = more.model ?? mockModel([{ toolName: "pay" }, "Paid."]);
  const run = { chat, model, hasStarted: Boolean(more.model) };
  const pay = (...given) => ((run.hasStarted = true), execute(...given));
  const tools = { pay: { inputSchema, execute: pay } };
  function ask(input) {
    run.signal = input.abortSignal;
    return ai.streamText({ model, tools, stopWhen: ai.isStepCount(9), onError() {}, ...input });
  }
  const options = { ...(isGuarded && { tools }), waitUntil: (stored) => (run.stored = stored) };
  run.page = new Page((body) => respond(chat, body, ask, options));
  run.sent = run.page.sendMessage({ text: "Pay." });
  return run;
}

const stored = async (chat) => outline((await load(chat)).at(-1) ?? { parts: [] });
const isStored = async (chat) => (await stored(chat))[0]?.startsWith("pay: ");

/** Stop the answer once its call is stored, and wait until its page has the stop. */
async function stopAtCall(run) {
  await until(() => run.hasStarted && isStored(run.chat));
  await stop(run.chat);
  await run.sent;
}

const CUT_SHORT = {
  "ends at its signal": async function* (_, { abortSignal }) {
    yield "10%";
    await once(abortSignal, "abort");
  },
  "yields once more at its signal": async function* (_, { abortSignal }) {
    yield "10%";
    await once(abortSignal, "abort");
    yield "20%";
  },
};
for (const [name, execute] of Object.entries(CUT_SHORT)) {
  test(`a generator that ${name} has no result`, async () => {
    const run = begin(execute, { isGuarded: true });

    await stopAtCall(run);
    await run.stored;

    assert.match((await stored(run.chat))[0], UNKNOWN);
    assert.doesNotMatch(JSON.stringify((await run.chat.window("openai")).messages), /0%/);
  });
}

test("a generator that ends at the signal of ask has no result", async () => {
  async function* execute() {
    yield "10%";
    await once(run.signal, "abort");
  }
  const run = begin(execute, { isGuarded: true });

  await stopAtCall(run);
  await run.stored;

  assert.match((await stored(run.chat))[0], UNKNOWN);
});

for (const isGuarded of [true, false]) {
  test(`a generator that finishes after a stop keeps its result (guarded: ${isGuarded})`, async () => {
    const { open, opened } = gate();
    async function* execute() {
      yield "10%";
      await opened;
      yield "Paid 5.";
    }
    const run = begin(execute, { isGuarded });

    await stopAtCall(run);
    assert.match((await stored(run.chat))[0], UNKNOWN);
    open();
    await run.stored;

    assert.deepEqual(await stored(run.chat), ["pay: Paid 5."]);
  });
}

for (const [outcome, shown] of [
  [() => "Paid 5.", "pay: Paid 5."],
  [() => Promise.reject(new ToolError("No money.")), "pay: No money."],
]) {
  test(`a stop is shown at once, and aborts after an unguarded call: ${shown}`, async () => {
    const { open, opened } = gate();
    const run = begin(async (_, { abortSignal }) => {
      await opened;
      abortSignal.throwIfAborted();
      return outcome();
    });

    await stopAtCall(run);
    assert.deepEqual(
      [run.page.lastMessage.metadata.ending, run.signal.aborted],
      ["stopped", false],
    );
    open();
    await run.stored;

    assert.deepEqual(await stored(run.chat), [shown]);
    assert.deepEqual([run.signal.aborted, run.model.doStreamCalls.length], [true, 1]);
  });
}

const WITHDRAWALS = {
  "a clear": (chat) => chat.clear(),
  "the erasure of its question": (chat) => chat.eraseMessage(1),
};
for (const [name, withdraw] of Object.entries(WITHDRAWALS)) {
  for (const isGuarded of [true, false]) {
    test(`a running call gets its result after ${name} (guarded: ${isGuarded})`, async () => {
      const { open, opened } = gate();
      const run = begin(() => opened.then(() => "Paid 5."), { isGuarded });
      await until(() => run.hasStarted && isStored(run.chat));

      await withdraw(run.chat);
      await run.sent;
      assert.equal(run.signal.aborted, isGuarded);
      open();
      await run.stored;

      assert.deepEqual(await stored(run.chat), ["pay: Paid 5."]);
    });
  }
}

test("an unguarded call gets its result, although it began before the stop was heard", async () => {
  const [call, result] = [gate(), gate()];
  async function* parts() {
    await call.opened;
    yield { type: "tool-call", toolCallId: "a", toolName: "pay", input: "{}" };
    const usage = { inputTokens: {}, outputTokens: {} };
    yield { type: "finish", finishReason: { unified: "tool-calls" }, usage };
  }
  const model = new MockLanguageModelV4({
    doStream: async () => ({ stream: ReadableStream.from(parts()) }),
  });
  const deaf = new Store({
    async fetch(url, init) {
      if (`${url}`.endsWith("/live")) await result.opened;
      return fetch(url, init);
    },
  });
  const chat = deaf.context(newChat().id);
  const run = begin(() => result.opened.then(() => "Paid 5."), { chat, model });
  await until(() => model.doStreamCalls.length);

  await stop(chat);
  call.open();
  await run.sent;
  assert.match((await stored(chat))[0], UNKNOWN);
  result.open();
  await run.stored;

  assert.deepEqual(await stored(chat), ["pay: Paid 5."]);
});

test("an unguarded call is aborted 30 s after a stop, and has no result", async (context) => {
  const timers = context.mock.method(globalThis, "setTimeout");
  const run = begin(CUT_SHORT["yields once more at its signal"]);

  await stopAtCall(run);
  assert.equal(run.signal.aborted, false);
  timers.mock.calls.findLast((each) => each.arguments[1] === 30_000).arguments[0]();
  await run.stored;

  assert.equal(run.signal.aborted, true);
  assert.match((await stored(run.chat))[0], UNKNOWN);
});

test("a shutdown whose time is up does not wait for an unguarded call", async () => {
  const store = new Store({ shutdownMs: 1 });
  const run = begin(() => new Promise(() => {}), { chat: store.context(newChat().id) });
  await stopAtCall(run);

  await store.close();

  assert.equal(run.signal.aborted, true);
});

test("no call starts after a stop that has come in the middle of its response", async () => {
  const { open, opened } = gate();
  async function* parts() {
    yield { type: "tool-call", toolCallId: "a", toolName: "pay", input: "{}" };
    await opened;
    yield { type: "tool-input-start", id: "b", toolName: "pay" };
    await until(() => run.signal.aborted);
  }
  const doStream = async () => ({ stream: ReadableStream.from(parts()) });
  const run = begin(() => assert.fail(), { model: new MockLanguageModelV4({ doStream }) });

  await stopAtCall(run);
  const timeout = AbortSignal.timeout(20_000);
  open();
  await once(run.signal, "abort", { signal: timeout });
});

test("a guarded tool learns of a stop at once, although an unguarded one still runs", async () => {
  const { open, opened } = gate();
  const chat = newChat();
  const model = mockModel([["pay", "search"].map((id) => ({ toolName: id, toolCallId: id }))]);
  let signal, ended;
  const search = {
    inputSchema,
    execute: (_, { abortSignal }) => once((signal = abortSignal), "abort").then(() => "Cut."),
  };
  const pay = { inputSchema, execute: () => opened.then(() => "Paid 5.") };
  const ask = (input) => ai.streamText({ model, ...input, tools: { ...input.tools, pay } });
  const options = { tools: { search }, waitUntil: (stored) => (ended = stored) };
  const sent = new Page((body) => respond(chat, body, ask, options)).sendMessage({ text: "Pay." });
  await until(() => signal);

  await stopAtCall({ chat, sent, hasStarted: true });
  assert.equal(signal.aborted, true);
  open();
  await ended;

  assert.deepEqual(await stored(chat), ["pay: Paid 5.", "search: Cut."]);
});

test("a shutdown hands no framework over between two results of one step", async () => {
  const store = new Store({ app: `stops-${Date.now()}` });
  const { open, opened } = gate();
  const call = (toolCallId) => ({
    type: "tool-input-available",
    toolCallId,
    toolName: "pay",
    input: {},
  });
  const result = (toolCallId) => ({ type: "tool-output-available", toolCallId, output: "Paid." });
  const nextStep = [{ type: "finish-step" }, { type: "start-step" }];
  // These are LangChain's chunks, which begins a step for the results.
  async function* chunks({ abortSignal }) {
    yield* [{ type: "start-step" }, call("a"), call("b")];
    await opened;
    yield* [...nextStep, result("a")];
    await until(async () => abortSignal.aborted || (await stored(chat)).includes("pay: Paid."));
    if (!abortSignal.aborted) yield* [result("b"), ...nextStep];
  }
  const chat = newChat();
  const ask = (input) => ReadableStream.from(chunks(input));
  const page = new Page((body) => respond(store.context(chat.id), body, ask));
  const sent = page.sendMessage({ text: "Pay." });
  await until(() => isStored(chat));

  const closed = store.close();
  open();
  await Promise.all([closed, sent]);

  assert.deepEqual(await stored(chat), ["pay: Paid.", "pay: Paid."]);
});

test("a retry waits until the node has noticed that its answer's worker is dead", async () => {
  let isDead = false;
  const dying = new Store({
    fetch: (url, init) => (isDead ? new Promise(() => {}) : fetch(url, init)),
  });
  const chat = newChat();
  const run = begin(() => new Promise(() => {}), { isGuarded: true, chat: dying.context(chat.id) });
  await until(() => run.hasStarted);
  isDead = true;

  const ask = (input) => ai.streamText({ model: mockModel(["Please check."]), ...input });
  const page = new Page((body) => respond(chat, body, ask), { messages: await load(chat) });
  await page.regenerate();

  const [call, text] = outline(page.lastMessage);
  assert.match(call, UNKNOWN);
  assert.deepEqual(
    [text, page.status, await stored(chat)],
    ["Please check.", "ready", [call, text]],
  );
});
