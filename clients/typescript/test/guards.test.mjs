// @ts-nocheck
// An app's guard and its passages. tests/clients/test_guards.py has more of the node's rules.

import { until } from "./browser.mjs";
import assert from "node:assert/strict";
import { test } from "node:test";

import * as ai from "ai";
import { Rejected, Store, Withdrawn } from "contextstore-client";
import { load, respond } from "contextstore-client/ai-sdk";

import { mockModel } from "./models.mjs";
import { Page } from "./pages.mjs";
import { newChat, take } from "./support.mjs";

const inputSchema = ai.jsonSchema({ type: "object" });
const PAYS = [{ toolName: "pay" }, "Rude answer."];

function search(query) {
  if (query.includes("Forbidden")) throw new Rejected("No.");
  return [`Found for ${query}.`];
}

/** Post a question. `ended` resolves when its answer is stored. */
function send(chat, text, { says = ["Fine."], pay, before, stream, ...options } = {}) {
  const model = options.model ?? mockModel([...says]);
  delete options.model;
  const run = { requests: () => model.doStreamCalls.map(({ prompt }) => JSON.stringify(prompt)) };
  const tools = { pay: { inputSchema, execute: pay ?? (() => "Receipt 7") } };
  function ask(input) {
    before?.(input);
    const settings = { model, stopWhen: ai.isStepCount(9), maxRetries: 0, onError() {} };
    return ai.streamText({ ...settings, ...stream, ...input });
  }
  let stored;
  const waitUntil = (promise) => (stored = promise);
  run.page = new Page((body) => respond(chat, body, ask, { tools, waitUntil, ...options }));
  run.ended = run.page
    .sendMessage({ text })
    .then(() => stored)
    .then(() => run);
  return run;
}

const nextRequest = async (chat) => (await send(chat, "And now?").ended).requests()[0];
const count = (text, word) => text.split(word).length - 1;
const sourcesOf = ({ parts }) => parts.filter(({ sourceId }) => sourceId);
const texts = async (chat) => JSON.stringify(await take(chat.history()));

async function rejected(chat) {
  const asked = (await take(chat.history())).filter(({ role }) => role === "user");
  return asked.filter(({ metadata }) => metadata.withdrawn).map(({ parts }) => parts[0].text);
}

test("each question that waits meets its own guard and passages", async () => {
  const [chat, later] = [newChat(), []];
  async function pay() {
    for (const text of ["Red?", "Forbidden", "Blue?"]) {
      later.push(send(chat, text, { passages: search }));
      await until(async () => (await texts(chat)).includes(text));
    }
    return "Receipt 7";
  }

  const first = await send(chat, "Pay.", { says: PAYS, pay, passages: search }).ended;

  const runs = await Promise.all(later.map(({ ended }) => ended));
  const [[red], forbidden, [blue]] = runs.map((each) => each.requests());
  assert.doesNotMatch(first.requests().join(), /Red|Forbidden|Blue/);
  assert.deepEqual(red.match(/Found for \w+|Forbidden|Blue/g), ["Found for Red"]);
  assert.deepEqual(blue.match(/Found for \w+|Forbidden/g), ["Found for Blue"]);
  assert.deepEqual([forbidden, await rejected(chat)], [[], ["Forbidden"]]);
});

/** A guard in the callback. */
const before = ({ messages }) => search(JSON.stringify(messages.at(-1)));

for (const [name, stream] of [
  ["a tool call", {}],
  ["instructions", { instructions: "Be brief." }],
]) {
  test(`a follow-up meets the callback's guard, in an answer with ${name}`, async () => {
    const chat = newChat();
    let later;
    async function pay() {
      later = send(chat, "Forbidden", { before, stream });
      await until(async () => (await texts(chat)).includes("Forbidden"));
      return "Receipt 7";
    }

    const first = await send(chat, "Pay.", { says: PAYS, pay, before, stream }).ended;

    await later.ended;
    assert.match(first.requests()[1], /Receipt 7/);
    assert.doesNotMatch(first.requests().join(), /Forbidden/);
    assert.deepEqual([later.requests(), await rejected(chat)], [[], ["Forbidden"]]);
  });
}

const WAYS_IN = {
  appended: (chat) => chat.append({ role: "user", content: "Forbidden" }),
  async "stopped while it waits"(chat) {
    const { page } = send(chat, "Forbidden");
    await until(async () => (await texts(chat)).includes("Forbidden"));
    await chat.stop({ turn: page.messages[0].id });
  },
};
for (const [name, add] of Object.entries(WAYS_IN)) {
  test(`a later step does not read a question that was ${name}`, async () => {
    const chat = newChat();
    const pay = () => add(chat).then(() => "Receipt 7");

    const { requests } = await send(chat, "Pay.", { says: PAYS, pay }).ended;

    assert.match(requests()[1], /Receipt 7/);
    assert.doesNotMatch(requests()[1], /Forbidden/);
    assert.match(await nextRequest(chat), /Receipt 7.*Rude answer.*Forbidden/);
  });
}

for (const how of ["an approval", "a retry"]) {
  test(`a follow-up gets its own answer after ${how}`, async () => {
    const [chat, model] = [newChat(), mockModel([...PAYS])];
    let later;
    async function execute() {
      later = send(chat, "Red?", { tools });
      await until(async () => (await texts(chat)).includes("Red?"));
      return "Receipt 7";
    }
    const tools = { pay: { inputSchema, execute, needsApproval: how === "an approval" } };
    const failures = how === "a retry" ? [new Error("The provider is down.")] : [];
    const before = () => assert.ifError(failures.pop());
    const { page, requests } = await send(chat, "Pay.", { model, tools, before }).ended;

    if (how === "a retry") await page.regenerate();
    else {
      const { id } = page.lastMessage.parts.at(-1).approval;
      await page.addToolApprovalResponse({ id, approved: true });
      await page.sendMessage();
    }

    await later.ended;
    assert.match(requests()[1], /Receipt 7/);
    assert.doesNotMatch(requests().join(), /Red/);
    assert.match(later.requests()[0], /Rude answer.*Red/);
  });
}

test("only Rejected in the callback hides an earlier question without an answer", async () => {
  const fail = () => assert.fail("The provider is down.");
  const guards = [{ passages: search }, { before: () => search("Forbidden") }];
  const found = [];
  for (const guard of guards) {
    const chat = newChat();
    await send(chat, "Earlier", { before: fail }).ended;
    await send(chat, "Forbidden", guard).ended;
    found.push(await rejected(chat));
  }

  assert.deepEqual(found, [["Forbidden"], ["Earlier", "Forbidden"]]);
});

test("a question is rejected although the next one has stopped its turn", async () => {
  const chat = newChat();
  async function passages(query) {
    await send(chat, "Hello", { ifBusy: "stop" }).ended;
    return search(query);
  }

  await send(chat, "Forbidden", { passages }).ended;

  assert.deepEqual(await rejected(chat), ["Forbidden"]);
});

test("the calls of an older withdrawn answer stay after an edit", async () => {
  const chat = newChat();
  await send(chat, "Pay.", { says: PAYS }).ended;
  const { page, requests } = await send(chat, "Thanks.", { says: ["Fine.", "Good."] }).ended;
  await chat.withdraw(2, "No.");

  await page.sendMessage({ text: "Many thanks.", messageId: page.messages[0].id });

  assert.deepEqual([count(requests()[1], "Receipt 7"), count(requests()[1], "Rude")], [1, 0]);
});

for (const how of ["withdraw", "its stream"]) {
  test(`a tool that runs during a withdrawal by ${how} gets its result to the model`, async () => {
    const chat = newChat();
    let hasStarted = false;
    async function pay() {
      hasStarted = true;
      if (how === "withdraw") await chat.withdraw(2, "No.");
      await until(async () => (await texts(chat)).includes('"kept"'));
      return "Receipt 7";
    }
    const transform = (part, stream) => {
      stream.enqueue(part);
      if (part.type === "tool-call")
        until(() => hasStarted).then(() => stream.error(new Withdrawn("No.")));
    };
    const guard = { experimental_transform: () => new TransformStream({ transform }) };

    await send(chat, "Pay.", { says: PAYS, pay, stream: how !== "withdraw" && guard }).ended;

    const request = await nextRequest(chat);
    assert.deepEqual([count(request, "Receipt 7"), count(request, "unknown")], [1, 0]);
    assert.deepEqual((await load(chat))[1].parts, []);
  });
}

test("Withdrawn in onFinish does nothing, but withdraw in onAnswer does", async () => {
  const chat = newChat();
  function onFinish() {
    throw new Withdrawn("No.");
  }
  const seen = [];
  const onAnswer = async ({ text }) => {
    seen.push(text);
    await chat.withdraw(2, "No.");
  };

  await send(chat, "Hello", { says: ["Rude answer."], stream: { onFinish }, onAnswer }).ended;

  assert.deepEqual(seen, ["Rude answer."]);
  assert.doesNotMatch(await nextRequest(chat), /Rude/);
});

for (const isRude of [true, false]) {
  test(`a follow-up waits until onAnswer ${isRude ? "withdraws" : "returns"}`, async () => {
    const [chat, events] = [newChat(), []];
    let later;
    async function pay() {
      later = send(chat, "Why?", { before: () => events.push("asked") });
      await until(async () => (await texts(chat)).includes("Why?"));
      return "Receipt 7";
    }
    async function onAnswer() {
      await new Promise((done) => setTimeout(done, 300)); // As a moderation API would take.
      events.push("judged");
      if (isRude) throw new Withdrawn("No.");
    }

    await send(chat, "Pay.", { says: PAYS, pay, onAnswer }).ended;

    const [request] = (await later.ended).requests();
    assert.deepEqual(events, ["judged", "asked"]);
    assert.deepEqual([count(request, "Rude"), count(request, "Receipt 7")], [isRude ? 0 : 1, 1]);
  });
}

test("an onAnswer that hangs holds the next answer only for a while", async () => {
  const [chat, called, released] = [newChat(), Promise.withResolvers(), Promise.withResolvers()];
  const first = send(chat, "Hello", { onAnswer: () => (called.resolve(), released.promise) });
  await called.promise;

  assert.match(await nextRequest(chat), /Fine/);
  released.resolve();
  await first.ended;
});

for (const reason of ["Too dear", "Forbidden words"]) {
  test(`the guard gets the reason "${reason}" for a denial`, async () => {
    const [chat, checked] = [newChat(), []];
    const guard = ({ text }) => void (checked.push(text), search(text));
    const tools = { pay: { inputSchema, needsApproval: true, execute: () => "Receipt 7" } };
    const { page, requests } = await send(chat, "Pay.", { says: PAYS, tools, guard }).ended;
    const { approval } = page.lastMessage.parts.find((part) => part.approval);

    await page.addToolApprovalResponse({ id: approval.id, approved: false, reason });
    await page.sendMessage();

    assert.deepEqual(checked, ["Pay.", reason]);
    for (const request of [requests()[1], await nextRequest(chat)]) {
      assert.equal(request.includes(reason), reason === "Too dear");
      assert.match(request, /tool-result/);
      assert.doesNotMatch(request, /Receipt/);
    }
  });
}

test("two quick questions share a turn, and the guard gets each", async () => {
  const [chat, later, checked] = [newChat(), [], []];
  const guard = ({ text }) => void (checked.push(text), search(text));
  async function pay() {
    for (const text of ["Red?", "Forbidden", "Blue?"]) {
      later.push(send(chat, text, { guard }));
      await until(async () => (await texts(chat)).includes(text));
    }
    return "Receipt 7";
  }

  await send(chat, "Pay.", { says: PAYS, pay, guard }).ended;

  const [red, forbidden, blue] = await Promise.all(later.map(({ ended }) => ended));
  assert.deepEqual(checked, ["Pay.", "Red?", "Forbidden", "Blue?"]);
  assert.deepEqual(red.requests()[0].match(/Red|Forbidden|Blue/g), ["Red", "Blue"]);
  assert.deepEqual([forbidden.requests(), blue.requests()], [[], []]);
  assert.equal(forbidden.page.error?.message, "No.");
  assert.match(JSON.stringify(blue.page.lastMessage), /Fine/);
});

test("a guard that returns its verdict fails the answer", async () => {
  for (const verdict of [false, "It is spam.", { flagged: true }]) {
    const { page, requests } = await send(newChat(), "Hello", { guard: () => verdict }).ended;

    assert.deepEqual([requests(), page.status], [[], "error"]);
  }
});

test("a wrapped verdict leaves the page at once, and waits for the store", async () => {
  let refusedCount;
  async function unreliable(url, init) {
    if (refusedCount === undefined || refusedCount > 2) return fetch(url, init);
    if (`${init.body}`.includes("withdraw")) refusedCount++;
    if (refusedCount === 2) shown = JSON.stringify(run.page.lastMessage);
    throw new TypeError("fetch failed");
  }
  const chat = new Store({ fetch: unreliable, retryMs: 1 }).context(newChat().id);
  async function transform(part, stream) {
    stream.enqueue(part);
    if (part.type !== "text-end") return;
    await until(() => JSON.stringify(run.page.lastMessage).includes("Rude"));
    refusedCount = 0;
    throw new Error("The run has failed.", { cause: new Withdrawn("No.") });
  }
  const stream = { experimental_transform: () => new TransformStream({ transform }) };
  let shown;

  const run = send(chat, "Hello", { says: ["Rude answer."], stream });
  await run.ended;

  assert.doesNotMatch(shown, /Rude/);
  assert.equal((await load(chat))[1].metadata.error, "No.");
  assert.doesNotMatch(await nextRequest(chat), /Rude/);
});

test("the sources are those that the model has read after a lower budget", async () => {
  const [chat, model] = [newChat({ budget: 7_000 }), mockModel(["Fine."])];
  const passages = [0, 1, 2, 3].map((at) => ({ text: "word ".repeat(1_200), title: `Page ${at}` }));
  const { doStream } = model;
  const responseBody = "prompt is too long: 5000 tokens > 3000 maximum";
  model.doStream = (request) => {
    if (count(JSON.stringify(request.prompt), "word") < 3_000) return doStream(request);
    throw new ai.APICallError({ message: "Too long.", url: "", statusCode: 400, responseBody });
  };

  const { page, requests } = await send(chat, "Hello", { model, passages }).ended;

  assert.deepEqual(requests()[0].match(/Page \d/g), ["Page 0"]);
  for (const answer of [page.lastMessage, (await load(chat))[1]]) {
    const titles = sourcesOf(answer).map(({ title }) => title);
    assert.deepEqual(titles, ["Page 0"]);
  }
});

for (const hasPaid of [false, true]) {
  test(`a callback is ${hasPaid ? "not " : ""}called again after a refusal of its own loop`, async () => {
    const chat = newChat({ budget: 20_000 });
    await send(chat, "word ".repeat(5_000)).ended;
    const responseBody = "prompt is too long: 5000 tokens > 3000 maximum";
    const requestBodyValues = { messages: [{ role: hasPaid ? "tool" : "user" }] };
    const refused = { message: "Too long.", url: "", statusCode: 400, responseBody };
    let count = 0;
    const ask = (input, writer) => {
      count++;
      const execute = async ({ writer: stream }) => {
        if (count === 1) throw new ai.APICallError({ ...refused, requestBodyValues });
        stream.write({ type: "text-start", id: "1" });
        stream.write({ type: "text-delta", id: "1", delta: "Paid." });
        stream.write({ type: "text-end", id: "1" });
      };
      return ai.createUIMessageStream({ execute, onError: writer.onError });
    };
    const message = { id: "q", role: "user", parts: [{ type: "text", text: "Pay." }] };

    await (await respond(chat, { message }, ask, { onError: () => "Failed." })).text();

    assert.equal(count, hasPaid ? 1 : 2);
    assert.ok((await chat.info()).token_budget < 3_000);
  });
}

test("the fields of a database row do not fail the answer", async () => {
  const chat = newChat({ budget: 100_000 });
  const metadata = { row: 7n, at: new Date(0), score: NaN };
  const passages = [
    { text: "word ".repeat(100_000), title: "Book" },
    { text: "A fact.", id: 7n, url: new URL("s3://bucket/key"), metadata },
    { text: "A fact.", url: "javascript:alert(1)", title: "Script" },
    { text: "A fact.", url: "docs/a.pdf", title: "" },
    { text: null },
    ...Array(1_000).fill({ text: "A fact.", url: "" }),
  ];

  const { page, requests } = await send(chat, "Hello", { passages }).ended;

  const sources = sourcesOf(page.lastMessage);
  assert.equal(count(requests()[0], "A fact."), 999);
  assert.deepEqual(
    sources.map(({ sourceId, title, url }) => [sourceId, title, url]),
    [
      ["7", "s3://bucket/key", undefined],
      ["3", "Script", undefined],
      ["4", undefined, "docs/a.pdf"],
    ],
  );
  assert.deepEqual(sources[0].providerMetadata.app, {
    row: "7",
    at: "1970-01-01T00:00:00.000Z",
    score: null,
  });
});
