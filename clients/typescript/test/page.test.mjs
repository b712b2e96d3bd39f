// The examples of the documentation run as they stand there, with models on loopback.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { after, test } from "node:test";

import { MockLanguageModelV4, simulateReadableStream } from "ai/test";
import { examples, read, run, wholeChat } from "./manual.mjs";
import { mockModel } from "./models.mjs";
import { store } from "./support.mjs";

/**
 * The first example of a page that has these words.
 *
 * @param {string} words
 * @param {string} page
 */
function example(words, page) {
  const code = examples(read(page)).find((each) => each.includes(words));
  assert(code, `No example of ${page} has ${words}`);
  return code;
}

test("the examples with OpenAI's client", async () => {
  /** @type {any[]} */
  const asked = [];
  const server = createServer(async (request, response) => {
    asked.push(JSON.parse(Buffer.concat(await request.toArray()).toString()));
    const message = { role: "assistant", content: "On its way.", refusal: null };
    response.setHeader("Content-Type", "application/json");
    const choices = [{ index: 0, message, finish_reason: "stop" }];
    response.end(JSON.stringify({ object: "chat.completion", model: "gpt-5.2", choices }));
  }).listen(0, "127.0.0.1");
  after(() => server.close());
  await once(server, "listening");
  const address = /** @type {import("node:net").AddressInfo} */ (server.address());
  process.env.OPENAI_BASE_URL = `http://127.0.0.1:${address.port}`;
  process.env.OPENAI_API_KEY = "none";

  const first = example("new Store(", "using/windows.md");
  const turn = example("async function reply(", "api/turns.md");
  const reading = example("page.head_seq", "api/streams.md");
  const id = `page-${Date.now()}`;
  const { reply } = await run(
    "turn",
    `${first.replace("chat-42", id)}
     const instructions = undefined, tools = undefined, runTools = async () => [];
     export ${turn.replace(/^.*?async/s, "async")}`,
  );
  const question = { id: "m-7", role: "user", content: "And the bill?" };
  assert.deepEqual(
    [await reply(id, question), await reply(id, question)],
    Array(2).fill("On its way."),
  );
  assert.deepEqual(
    asked.map((request) => request.messages.length),
    [1, 3],
  );

  // The last example follows the conversation until someone stops it.
  const lines = await run(
    "reading",
    `const chat = (await import("./support.mjs")).store.context("${id}");
     const lines = [], console = { log: (...values) => lines.push(values) };
     ${reading.replace("page.head_seq", "3").replace("// live", "if (message.seq === 4) break; // live")}
     export { lines };`,
  );
  assert.deepEqual(lines.lines.slice(0, 2), [
    ["user", "Where is my order?"],
    ["assistant", "On its way."],
  ]);
  assert.deepEqual(lines.lines[4][0], 4);
});

test("the route of useChat stores an answer, also if the page is closed", async () => {
  const usage = { inputTokens: { total: 3 }, outputTokens: { total: 1 } };
  /** @type {any[]} */
  const chunks = [
    { type: "text-start", id: "1" },
    ..."On its way.".split(/(?= )/).map((delta) => ({ type: "text-delta", id: "1", delta })),
    { type: "text-end", id: "1" },
    { type: "finish", finishReason: { unified: "stop" }, usage },
  ];
  const model = new MockLanguageModelV4({
    doStream: async () => ({ stream: simulateReadableStream({ chunks, chunkDelayInMs: 10 }) }),
  });
  Object.assign(globalThis, { AI_SDK_DEFAULT_PROVIDER: { languageModel: () => model } });
  const routes = example("resume(chat)", "clients/ai-sdk.md");
  const { DELETE, GET, POST, session } = await run(
    "route",
    `export const session = { user: "noa" };
     let instructions, tools, currentUser = () => session.user; ${routes}`,
  );

  const id = `route-${Date.now()}`;
  const params = Promise.resolve({ id });
  assert.equal((await GET(new Request("http://page"), { params })).status, 204);
  const metadata = { user: "noa" };
  await store.context(id, { metadata }).append({ role: "system", content: "Be brief." });
  for (const isClosed of [false, true]) {
    const parts = [{ type: "text", text: "Where is my order?" }];
    const message = { id: `m-${isClosed}`, role: "user", parts };
    const body = JSON.stringify({ id, messages: [message], trigger: "submit-message" });
    const response = await POST(new Request("http://page", { method: "POST", body }));
    if (isClosed) await response.body.cancel();
    else assert.match(await response.text(), /way/);
  }
  await (await GET(new Request("http://page"), { params })).text(); // until it is complete
  assert.equal((await DELETE(new Request("http://page"), { params })).status, 204);
  session.user = "eve";
  for (const route of [POST, GET, DELETE]) {
    const request = new Request("http://page", { method: "POST", body: JSON.stringify({ id }) });
    assert.equal((await route(request, { params })).status, 403);
  }
  const { messages } = await store.context(id).page({ format: "ai-sdk" });
  assert.deepEqual(
    messages.map(({ role, parts }) => [role, parts.at(-1).text]),
    [
      ["system", "Be brief."],
      ["user", "Where is my order?"],
      ["assistant", "On its way."],
      ["user", "Where is my order?"],
      ["assistant", "On its way."],
    ],
  );
  assert.equal(model.doStreamCalls[1].prompt.length, 4);
});

for (const [index, section] of read("using/chat.md").split("\n## ").entries()) {
  if (section.startsWith("Test your app")) continue; // test_testing_recipes.py runs its files.
  const code = examples(section).join("\n");
  if (code) test(`the recipe ${section.split("\n")[0]}`, () => run(`recipe-${index}`, code));
}

/**
 * Post a user message to the route of the chat in TypeScript.
 *
 * @param {any} app
 * @param {string} id
 * @param {string} text
 * @returns {Promise<Response>}
 */
function send(app, id, text) {
  const message = { id: crypto.randomUUID(), role: "user", parts: [{ type: "text", text }] };
  const body = JSON.stringify({ id, message });
  return app.POST(new Request("http://page", { method: "POST", body }));
}

test("the app that outlives a deploy answers, and closes its client at a signal", async () => {
  Object.assign(globalThis, { mockedModel: mockModel(["On its way."]) });
  const named = example("stores.push", "using/production.md");
  const worker = example("keepTakingOver", "using/production.md").replace(/.*@\/lib.*/, "");
  const app = await run(
    "deploys",
    `export const signals = {}, exited = Promise.withResolvers();
     const once = (name, listener) => (signals[name] = listener);
     const process = { once, exit: exited.resolve };
     ${wholeChat().replace(/^export const store = .*/m, named)} ${worker}`,
  );
  const id = (app.session.user = `deployed-${Date.now()}`);
  assert.match(await (await send(app, id, "Where is it?")).text(), /way/);

  app.signals.SIGTERM();
  await app.exited.promise;

  assert.equal((await send(app, id, "And now?")).status, 503);
});

test("the chat with useChat has sources, a guard and a limit", async () => {
  const model = mockModel(["Yes [1]."]);
  Object.assign(globalThis, { mockedModel: model });
  const app = await run("whole", wholeChat().replace("answers: 50", "answers: 2"));
  const id = (app.session.user = `whole-${Date.now()}`);

  const answered = await (await send(app, id, "Can I return it?")).text();
  const rejected = await (await send(app, id, "My password is hunter2.")).text();
  const refused = await send(app, id, "Hello?");

  assert.match(answered, /source-url.*\/help\/returns/);
  assert.match(rejected, /Please do not send passwords/);
  assert.equal(refused.status, 429);
  assert.equal(await refused.text(), "You have reached your limit of 2 answers.");
  assert.equal(model.doStreamCalls.length, 1);
  const malformed = await app.POST(new Request("http://page", { method: "POST", body: "{" }));
  assert.equal(malformed.status, 400);
});

test("the chat with useChat, and its recipes", async () => {
  const model = mockModel(["On its way."]);
  const usage = { inputTokens: {}, outputTokens: {} };
  const title = { content: [{ type: "text", text: "An order" }], finishReason: {}, usage };
  model.doGenerate = async () => {
    await chat.update({ metadata: { title: "Mine" } }); // The user is faster than the model.
    return /** @type {any} */ (title);
  };
  Object.assign(globalThis, { mockedModel: model });
  const code = [
    wholeChat(),
    ...["nameChat", "download"].map((name) => example(name, "using/chat.md")),
    example("shareCopy", "using/users.md"),
  ];
  const app = await run("moving", code.join("\n"));
  app.session.user = "mia";
  const id = `moved-${Date.now()}`;
  const url = `data:application/zip;base64,${btoa("a".repeat(100_000))}`;
  const parts = [
    { type: "text", text: "Where is it?" },
    { type: "file", mediaType: "application/zip", url },
  ];
  const body = JSON.stringify({ id, message: { id: "q", role: "user", parts } });
  const post = () => app.POST(new Request("http://page", { method: "POST", body }));
  const get = (/** @type {string} */ id) =>
    app.GET(new Request("http://page?before="), { params: { id } });
  assert.deepEqual((await (await get(id)).json()).messages, []);
  assert.match(await (await post()).text(), /way/);

  const chat = store.context(id);
  await app.nameChat(chat);
  const { metadata } = await chat.info();
  assert.deepEqual([metadata.title, metadata.suggested_title], ["Mine", "An order"]);
  const [question] = (await chat.page({ format: "ai-sdk", media: "reference" })).messages;
  const download = (headers = {}) =>
    app.download(chat, question.parts[1].url, new Request("http://page", { headers }));
  const file = await download();
  assert.equal((await file.text()).length, 100_000);
  assert.equal((await download({ "If-None-Match": file.headers.get("ETag") })).status, 304);

  const copy = await app.shareCopy(chat);
  app.session.user = "eve";
  assert.deepEqual([(await post()).status, (await get(id)).status], [404, 403]);
  assert.equal((await (await get(copy.id)).json()).messages.length, 2);
  assert.equal((await app.DELETE(undefined, { params: { id: copy.id } })).status, 403);

  await chat.delete({ purge: true });
  await app.nameChat(chat);
  await assert.rejects(chat.info());
});
