// The examples of the documentation run as they stand there, with models on loopback.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { after, test } from "node:test";

import { streamText } from "ai";
import { MockLanguageModelV4, simulateReadableStream } from "ai/test";
import { respond } from "contextstore-client/ai-sdk";
import { examples, read, run } from "./manual.mjs";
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
  const routes = example("resume(chat)", "clients/typescript.md");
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

test("the app that outlives a deploy answers, and names itself", async () => {
  const app = await run(
    "deploys",
    `const model = (await import("./models.mjs")).mockModel(["On its way."]), toolsOf = () => ({});
     ${example("keepTakingOver", "using/production.md")}`,
  );
  const message = { id: "q", role: "user", parts: [{ type: "text", text: "Where is it?" }] };
  const response = await app.answer(app.store.context(`deployed-${Date.now()}`), { message });
  assert.match(await response.text(), /way/);
  await app.store.close();
});

test("the answer has the sources of the passages", async () => {
  const { search } = await run("passages", example("function search", "clients/typescript.md"));
  const message = { id: "q", role: "user", parts: [{ type: "text", text: "Can I return it?" }] };
  const model = mockModel(["Yes [1]."]);
  const response = await respond(
    store.context(`passages-${Date.now()}`),
    /** @type {any} */ ({ message }),
    (window) => streamText({ model, ...window }),
    { passages: search },
  );
  assert.match(await response.text(), /source-url.*\/help\/returns/);
});

test("the chat with useChat, and its recipes", async () => {
  const model = mockModel(["On its way."]);
  const usage = { inputTokens: {}, outputTokens: {} };
  const title = { content: [{ type: "text", text: "An order" }], finishReason: {}, usage };
  model.doGenerate = async () => {
    await chat.update({ metadata: { title: "Mine" } }); // The user is faster than the model.
    return /** @type {any} */ (title);
  };
  Object.assign(globalThis, { AI_SDK_DEFAULT_PROVIDER: { languageModel: () => model } });
  const [chatPage] = read("clients/typescript.md").split("## Without `useLiveChat`");
  const code = [
    ...examples(chatPage),
    ...["nameChat", "download"].map((name) => example(name, "using/chat.md")),
    example("shareCopy", "using/users.md"),
  ];
  const app = await run(
    "moving",
    `export const session = { user: "mia" };
     const currentUser = () => session.user, after = () => {};
     ${code.join("\n").replace(/.*next\/server.*/, "")}`,
  );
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
  assert.deepEqual([(await post()).status, (await get(id)).status], [403, 403]);
  assert.equal((await (await get(copy.id)).json()).messages.length, 2);
  assert.equal((await app.DELETE(undefined, { params: { id: copy.id } })).status, 403);

  await chat.delete({ purge: true });
  await app.nameChat(chat);
  await assert.rejects(chat.info());
});
