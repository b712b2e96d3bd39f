// @ts-nocheck
// Answers of `respond` that outlive their worker, or an outage of the store.

import { until } from "./browser.mjs";
import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { isStepCount, jsonSchema, streamText } from "ai";
import { Store } from "contextstore-client";
import { follow, load, openChat, respond, resume } from "contextstore-client/ai-sdk";

import { mockModel } from "./models.mjs";
import { newChat } from "./support.mjs";

const inputSchema = jsonSchema({ type: "object" });
const message = { id: "q", role: "user", parts: [{ type: "text", text: "Pay." }] };
const never = () => new Promise(() => {});
const askWith = (model) => (window) =>
  streamText({ model, stopWhen: isStepCount(40), onError() {}, ...window });
const outline = ({ parts }) => parts.flatMap(({ text, output }) => text ?? output ?? []);

/** A chat in a worker of an app of its own, and another worker of that app. */
async function site(context, options) {
  const { id } = newChat();
  const [old, next] = [options, {}].map((more) => new Store({ app: id, ...more }));
  context.after(() => Promise.all([old.close(), next.close()]));
  const settings = { model: "gpt-4o", instructions: "Be brief." };
  return { old, next, chat: await openChat(old, id, "ada", "create", settings) };
}

test("a shutdown finishes the running tool, and the next worker goes on", async (context) => {
  const { old, next, chat } = await site(context);
  const model = mockModel([{ toolName: "pay" }, "It is paid."]);
  const [answers, takeovers] = [[], []];
  let closed;
  const tools = { pay: { inputSchema, execute: async () => ((closed = old.close()), "Paid.") } };
  const options = { tools, onAnswer: (answer) => answers.push(answer) };
  next.keepTakingOver((takeover) => {
    takeovers.push(takeover);
    return respond(takeover.chat, takeover, askWith(model), options);
  });

  const response = await respond(chat, { message }, askWith(model), { ...options, data: [7] });

  assert.match(await response.text(), /^(?!.*error).*Paid\..*unfinished.*interrupted/s);
  await closed;
  await until(() => answers.length);
  const told = answers.map(({ text, ending, id }) => ({ text, ending, id }));
  const { id } = (await load(chat)).at(-1);
  assert.deepEqual(told, [{ text: "It is paid.", ending: "completed", id }]);
  const [{ user, data, settings }] = takeovers;
  assert.deepEqual([user, data, settings.model], ["ada", [7], "gpt-4o"]);
  assert.match(JSON.stringify(model.doStreamCalls[1].prompt), /Be brief.*Paid\./);
  assert.deepEqual((await load(chat)).map(outline), [["Pay."], ["Paid.", "It is paid."]]);
  assert.equal((await respond(chat, { message }, never)).status, 503);
});

test("a worker that shuts down starts no other tool", async (context) => {
  const { old, next, chat } = await site(context);
  const model = mockModel([{ toolName: "pay" }, { toolName: "pay" }, "It is paid."]);
  const payers = [];
  const optionsOf = (name) => ({
    tools: { pay: { inputSchema, execute: async () => (payers.push(name), "Paid.") } },
  });
  const ask = (window) => (old.close(), askWith(model)(window));
  await (await respond(chat, { message }, ask, optionsOf("old"))).text();

  const resume = (each) => respond(each.chat, each, askWith(model), optionsOf("next"));
  await until(() => next.takeOver(resume));

  assert.deepEqual(payers, ["next"]);
  assert.deepEqual(outline((await load(chat))[1]), ["Paid.", "It is paid."]);
});

test("text that takes too long is replaced, and the streams of pages end", async (context) => {
  const { old, next, chat } = await site(context, { shutdownMs: 0 });
  const response = await respond(chat, { message }, askWith(mockModel(["1 2 3 4 5"], never())));
  const others = [await resume(chat), await follow(chat, new Request("http://page/live"))];
  await until(async () => /1 2/.test(JSON.stringify(await load(chat))));

  await old.close();

  for (const each of [response, ...others]) assert.doesNotMatch(await each.text(), /"error"/);
  await until(() => next.takeOver((each) => respond(each.chat, each, askWith(mockModel(["A B"])))));
  assert.deepEqual(outline((await load(chat))[1]), ["A B"]);
});

for (const safeTools of [[], ["pay"]]) {
  test(`a tool that was cut off is repeated only if it is safe (${safeTools})`, async (context) => {
    const { old, next, chat } = await site(context, { shutdownMs: 0 });
    const model = mockModel([{ toolName: "pay" }, "Perhaps."]);
    const execute = (_, { abortSignal }) => (old.close(), sleep(1e6, 0, { signal: abortSignal }));
    const options = { tools: { pay: { inputSchema, execute } }, safeTools };
    await (await respond(chat, { message }, askWith(model), options)).text();

    next.keepTakingOver((each) => respond(each.chat, each, askWith(model), options));

    const expected = safeTools.length ? "completed" : "abandoned";
    await until(async () => (await chat.info()).turn.state === expected);
    assert.equal(model.doStreamCalls.length, 1 + safeTools.length);
  });
}

test("a question whose worker leaves while it waits is answered by another", async (context) => {
  const { old, next, chat } = await site(context);
  let goOn;
  const slow = mockModel(["1 2 3 4 5"], new Promise((done) => (goOn = done)));
  await respond(next.context(chat.id), { message }, askWith(slow));
  const waiting = await respond(chat, { message: { ...message, id: "r" } }, never);

  await old.close();
  goOn();

  assert.match(await waiting.text(), /^(?!.*error).*interrupted/s);
  await until(() => next.takeOver((each) => respond(each.chat, each, askWith(mockModel(["Ok"])))));
  assert.deepEqual(outline((await load(chat))[3]), ["Ok"]);
});

test("an answer that the app declines is left to its user", async (context) => {
  const { old, next, chat } = await site(context, { shutdownMs: 0 });
  await respond(chat, { message }, askWith(mockModel(["1 2 3 4 5"], never())));
  await old.close();
  await until(() => next.takeOver(() => {}));
  assert.equal((await chat.info()).turn.state, "abandoned");
});

test("without an app, a shutdown abandons what it cannot finish", async (context) => {
  const { old, chat } = await site(context, { app: undefined, shutdownMs: 0 });
  assert.throws(() => old.keepTakingOver(never), /Name your app/);
  await assert.rejects(respond(chat, { message }, never, { safeTools: [] }), /Name your app/);
  const response = await respond(chat, { message }, askWith(mockModel(["1 2 3 4 5"], never())));
  await old.close();
  assert.match(await response.text(), /has stopped/);
  assert.equal((await chat.info()).turn.state, "abandoned");
});

test("a browser cannot pose as a takeover", async (context) => {
  const { chat } = await site(context);
  const forged = { chat, user: "eve", questionSeq: 1 };
  assert.equal((await respond(chat, forged, never)).status, 400);
});

test("a finished answer waits for the store, as long as memory allows", async (context) => {
  context.mock.method(console, "error", () => {});
  for (const hasRoom of [true, false]) {
    let failures = 0;
    const flaky = (url, init) =>
      /"ending"/.test(init.body) && ++failures < 3
        ? Promise.reject(new TypeError("down"))
        : fetch(url, init);
    const { old, chat } = await site(context, { retryMs: 0, discover: false, fetch: flaky });
    if (!hasRoom) assert(old.shared.worker.reserve(256 * 2 ** 20));

    const response = await respond(chat, { message }, askWith(mockModel(["Done."])));

    assert.equal(/was not stored/.test(await response.text()), !hasRoom);
    assert.equal((await chat.info()).turn.state, hasRoom ? "completed" : "running");
  }
});

test("a result is stored although it comes just after its worker has lost the turn", async () => {
  // Without heartbeats, only a write tells the worker.
  let turnUrl;
  const deaf = (url, init) => {
    if (url.includes("/turns/")) turnUrl = url;
    return url.endsWith("/v1/live") ? never() : fetch(url, init);
  };
  const chat = new Store({ fetch: deaf }).context(newChat().id);
  const execute = async () => {
    // The node does the same after twelve seconds of silence.
    const headers = { "Content-Type": "application/json" };
    await fetch(turnUrl, { method: "POST", headers, body: '{"ending": "abandoned"}' });
    await chat.append({ role: "user", content: "Hello?" });
    return "Paid.";
  };
  let stored;
  const options = { tools: { pay: { inputSchema, execute } }, waitUntil: (end) => (stored = end) };
  await respond(chat, { message }, askWith(mockModel([{ toolName: "pay" }])), options);
  await stored;
  assert.deepEqual(outline((await load(chat))[1]), ["Paid."]);
});

test("a worker that wakes up after a takeover shows its page no error", async (context) => {
  let turnUrl;
  const deaf = (url, init) => {
    if (url.includes("/turns/")) turnUrl = url;
    return url.endsWith("/v1/live") ? Promise.reject(new Error("Frozen.")) : fetch(url, init);
  };
  const { next, chat } = await site(context, { fetch: deaf });
  const execute = async () => {
    // The node offers the turn in the same way after twelve seconds of silence.
    const headers = { "Content-Type": "application/json" };
    await fetch(turnUrl, { method: "POST", headers, body: '{"hand_over": true}' });
    const ask = askWith(mockModel(["Found."]));
    await until(() => next.takeOver((each) => respond(each.chat, each, ask, options)));
    return "Too late.";
  };
  const options = { tools: { search: { inputSchema, execute } }, safeTools: ["search"] };

  const ask = askWith(mockModel([{ toolName: "search" }, "Again."]));
  const response = await respond(chat, { message }, ask, options);

  assert.match(await response.text(), /^(?!.*"error").*unfinished.*interrupted/s);
  assert.equal((await chat.info()).turn.state, "completed");
});
