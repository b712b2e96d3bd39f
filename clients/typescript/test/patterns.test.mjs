// @ts-nocheck
// The patterns of the AI SDK's guides to `useChat`, with its real chat class. This file needs only
// the package `ai`, so it also runs with the lowest and the newest version of that.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import * as ai from "ai";
import { MockLanguageModelV4 } from "ai/test";
import { Deleted, NotFound, Store, Unavailable } from "contextstore-client";
import { load, respond, resume, stop } from "contextstore-client/ai-sdk";

import { newChat } from "./support.mjs";

const inputSchema = ai.jsonSchema({ type: "object" });
const text = (words, type = "text") => [
  { type: `${type}-start`, id: "1" },
  ...words.split(/(?= )/).map((delta) => ({ type: `${type}-delta`, id: "1", delta })),
  { type: `${type}-end`, id: "1" },
];
const call = (toolName) => [
  { type: "tool-call", toolCallId: toolName, toolName, input: '{"a":1}' },
];
const DONE = text("It is done.");

/** `steps` has the model's chunks for each call. */
const PATTERNS = {
  "a server tool": { steps: [call("weather"), DONE] },
  "one step for each request": { steps: [call("weather"), DONE], stepsMax: 1, posts: 2 },
  "a browser tool": { steps: [call("place"), DONE], posts: 2 },
  "tools on both sides": { steps: [[...call("weather"), ...call("place")], DONE], posts: 2 },
  "an approval": { steps: [call("refund"), DONE], approved: true, posts: 2 },
  "a denial": { steps: [call("refund"), DONE], approved: false, posts: 2 },
  "data parts": { steps: [call("draft"), DONE] },
  "the app's own stream": { steps: [call("draft"), DONE], hasOwnStream: true },
  "the app's own merge": { steps: [call("draft"), DONE], merges: true },
  "metadata, reasoning and sources": {
    steps: [
      [
        ...text("Let me see.", "reasoning"),
        { type: "source", sourceType: "url", id: "s", url: "https://example.com" },
        ...DONE,
      ],
    ],
    options: {
      sendSources: true,
      messageMetadata: ({ part }) => ({ start: { by: "mock" }, finish: { cents: 2 } })[part.type],
    },
  },
  "a tool's error": { steps: [call("broken"), DONE], options: { onError: () => "It broke." } },
  "a model's error": { steps: [[...text("It is"), { type: "error", error: "overloaded" }]] },
  steering: { steps: [call("steered"), DONE] },
};

/** The same app with its two routes: by the SDK's guide, and with a store. */
function createApp({ steps, stepsMax = 5, hasOwnStream, merges, options }, onTool = () => {}) {
  const model = new MockLanguageModelV4({
    async doStream() {
      const parts = steps[model.doStreamCalls.length - 1];
      const unified = { "tool-call": "tool-calls", error: "error" }[parts.at(-1).type] ?? "stop";
      const usage = { inputTokens: { total: 3 }, outputTokens: { total: 1 } };
      const chunks = [...parts, { type: "finish", finishReason: { unified }, usage }];
      return { stream: ai.simulateReadableStream({ chunks, chunkDelayInMs: 10 }) };
    },
  });
  let steering;
  const tools = (writer) => ({
    weather: { inputSchema, execute: async () => (await onTool(), "Sunny.") },
    refund: { inputSchema, execute: async () => "Paid." },
    broken: { inputSchema, execute: () => Promise.reject(new Error("It broke.")) },
    steered: { inputSchema, execute: async () => (steering.steer("In Texas."), "Sunny.") },
    place: { inputSchema },
    draft: {
      inputSchema,
      async execute() {
        for (const data of ["Dear", "Dear Ada"]) {
          await sleep(5);
          writer.write({ type: "data-document", id: "d", data });
          writer.write({ type: "data-progress", data, transient: true });
        }
        return "Written.";
      },
    },
  });
  const ask = (input) =>
    ai.streamText({
      model,
      stopWhen: ai.isStepCount(stepsMax),
      toolApproval: { refund: "user-approval" },
      experimental_steering: (steering = ai.experimental_createSteering()),
      onError() {},
      ...input,
    });
  const ownStream = (input, originalMessages) =>
    ai.createUIMessageStream({
      originalMessages,
      execute({ writer }) {
        const { stream } = ask({ ...input, tools: tools(writer) });
        writer.merge(ai.toUIMessageStream({ stream, ...options }));
      },
    });
  const chat = newChat();
  return {
    chat,
    model,
    async plain({ messages }) {
      const stream = ownStream({ messages: await ai.convertToModelMessages(messages) }, messages);
      return ai.createUIMessageStreamResponse({ stream });
    },
    stored(body, more) {
      if (!body) return resume(chat);
      if (hasOwnStream) return respond(chat, body, (input) => ownStream(input));
      if (merges) return respond(chat, body, (input, writer) => writer.merge(ownStream(input)));
      return respond(chat, body, ask, { tools, ...options, ...more });
    },
  };
}

class Page extends ai.AbstractChat {
  counts = { posts: 0, chunks: 0, browserCalls: 0, transient: 0 };
  /** The connection is lost after this many chunks. */
  chunksMax = Infinity;

  constructor(route, messages = []) {
    const state = {
      status: "ready",
      messages,
      pushMessage: (message) => (state.messages = [...state.messages, message]),
      popMessage: () => (state.messages = state.messages.slice(0, -1)),
      replaceMessage: (index, message) =>
        (state.messages = state.messages.with(index, structuredClone(message))),
      snapshot: (value) => structuredClone(value),
    };
    super({
      state,
      transport: new ai.DefaultChatTransport({ fetch: (_, init) => this.request(route, init) }),
      sendAutomaticallyWhen: (given) =>
        ai.lastAssistantMessageIsCompleteWithToolCalls(given) ||
        ai.lastAssistantMessageIsCompleteWithApprovalResponses(given),
      onData: ({ transient }) => transient && this.counts.transient++,
      onToolCall: ({ toolCall: { toolName: tool, toolCallId } }) => {
        if (tool !== "place") return;
        this.counts.browserCalls++;
        this.addToolOutput({ tool, toolCallId, output: "Oslo" });
      },
    });
  }

  async request(route, { body }) {
    if (this.counts.chunks >= this.chunksMax) throw new TypeError("network error");
    if (body) assert.ok(++this.counts.posts < 6, "the page posts without end");
    const response = await route(body && JSON.parse(body));
    const transform = (chunk, controller) =>
      this.counts.chunks++ < this.chunksMax
        ? controller.enqueue(chunk)
        : controller.error(new TypeError("network error"));
    return new Response(response.body?.pipeThrough(new TransformStream({ transform })), response);
  }

  /** Answer each request for an approval, and wait until nothing more happens. */
  async settle(approved) {
    for (;;) {
      await sleep(2);
      if (["submitted", "streaming"].includes(this.status)) continue;
      const part = this.lastMessage.parts.find(({ state }) => state === "approval-requested");
      if (!part || this.error) return this;
      await this.addToolApprovalResponse({ id: part.approval.id, approved });
    }
  }
}

async function asked(route, { approved } = {}, chunksMax = Infinity) {
  const page = Object.assign(new Page(route), { chunksMax });
  await page.sendMessage({ text: "Please do it." });
  return page.settle(approved);
}

async function reloaded(app, { approved } = {}) {
  const page = new Page(app.stored, await load(app.chat));
  await page.resumeStream();
  return page.settle(approved);
}

/** A value without generated ids, and without what only a store adds. */
function comparable(value) {
  const own = ["id", "stored", "ending", "error", "providerOptions"];
  const text = JSON.stringify(value, (name, each) => (own.includes(name) ? undefined : each));
  return JSON.parse(text, (name, each) =>
    name === "metadata" && !Object.keys(each).length ? undefined : each,
  );
}

for (const [name, pattern] of Object.entries(PATTERNS)) {
  test(`${name}: as without a store, also after a reload at any chunk`, async () => {
    const [other, app] = [createApp(pattern), createApp(pattern)];
    const [plain, page] = [await asked(other.plain, pattern), await asked(app.stored, pattern)];
    const result = ({ status, messages }, { model }) =>
      comparable({ status, messages, prompts: model.doStreamCalls.map(({ prompt }) => prompt) });
    const expected = result(plain, other);
    assert.deepEqual(result(page, app), expected);
    assert.deepEqual({ ...page.counts, chunks: 0 }, { ...plain.counts, chunks: 0 });
    assert.equal(page.counts.posts, pattern.posts ?? 1);
    assert.deepEqual(comparable(await load(app.chat)), expected.messages);

    for (let chunks = 1; chunks <= page.counts.chunks; chunks++) {
      const app = createApp(pattern);
      await asked(app.stored, pattern, chunks);
      assert.deepEqual(
        { chunks, ...result(await reloaded(app, pattern), app) },
        { chunks, ...expected },
      );
    }
  });
}

test("a stop ends the automatic requests", async () => {
  const app = createApp(PATTERNS["one step for each request"], () => stop(app.chat));
  const page = await asked(app.stored);
  assert.deepEqual(
    [page.status, page.counts.posts, app.model.doStreamCalls.length],
    ["ready", 1, 1],
  );
  assert.equal((await reloaded(app)).counts.posts, 0);
});

test("a reload after an answer runs no tool again, and keeps what load gave", async () => {
  const app = createApp(PATTERNS["a browser tool"]);
  await asked(app.stored);
  const { counts, lastMessage } = await reloaded(app);
  assert.deepEqual([counts.browserCalls, counts.posts], [0, 0]);
  assert.deepEqual(lastMessage.metadata, (await load(app.chat))[1].metadata);
});

test("a page that resumes a day later gets the whole answer, once", async (context) => {
  const app = createApp({ steps: [DONE] });
  let stored;
  const page = await asked(
    (body) => app.stored(body, { waitUntil: (each) => (stored = each) }),
    {},
    6,
  );
  await stored;
  const messages = comparable(await load(app.chat));
  assert.equal(messages[1].parts.at(-1).text, "It is done.");
  assert.notDeepEqual(comparable(page.messages), messages);

  context.mock.timers.enable({ apis: ["Date"], now: Date.now() + 24 * 3600 * 1000 });
  page.chunksMax = Infinity;
  await page.resumeStream();
  assert.deepEqual([page.status, comparable(page.messages)], ["ready", messages]);
});

test("an answer in the app's own stream keeps its usage", async () => {
  const app = createApp(PATTERNS["the app's own stream"]);
  await asked(app.stored);
  assert.equal((await app.chat.info()).usage["mock-model-id"].input_tokens, 6);
});

test("load gives the app's ids, times and older pages", async () => {
  const app = createApp({ steps: [DONE] });
  await asked((body) => app.stored(body, { generateMessageId: () => "mine" }));
  const [{ id, metadata }] = await load(app.chat, { limit: 1 });
  assert.deepEqual([id, metadata.stored.time], ["mine", (await app.chat.info()).last_message_at]);
  const older = await load(app.chat, { beforeSeq: metadata.stored.seq });
  assert.deepEqual(
    older.map(({ role }) => role),
    ["user"],
  );
});

test("a late title brings no chat back", async () => {
  const app = createApp({ steps: [DONE] });
  const name = () => app.chat.update({ metadata: { title: "Late" } });
  await asked(app.stored);
  await app.chat.delete();
  await assert.rejects(name(), Deleted);
  assert.deepEqual(await load(app.chat), []);
  await app.chat.restore();
  assert.equal((await reloaded(app)).messages.length, 2);
  await app.chat.delete({ purge: true });
  await assert.rejects(name(), NotFound);
  await assert.rejects(app.chat.restore(), NotFound);
});

test("load gives up on a store that is down, however long the client retries", async () => {
  const down = new Store({ retryMs: Infinity, fetch: () => Promise.reject(new TypeError("down")) });
  await assert.rejects(load(down.context("a")), Unavailable);
});
