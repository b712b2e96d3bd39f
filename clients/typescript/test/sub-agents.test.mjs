// @ts-nocheck
// The manual's recipes for sub-agents run as they stand there.

import { until } from "./browser.mjs";
import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";

import * as ai from "ai";
import { MockLanguageModelV4 } from "ai/test";
import { Store } from "contextstore-client";
import { load, respond, stop } from "contextstore-client/ai-sdk";

import { examples, read, run } from "./manual.mjs";
import { mockModel } from "./models.mjs";
import { outline, Page } from "./pages.mjs";
import { newChat, take } from "./support.mjs";

const [withChat, merging] = examples(read("clients/python-agents.md").split("## Sub-agents")[1]);
const store = new Store({ prefix: `sub-${Date.now()}:` });
const given = (globalThis.given = { store, tools: {} });
const PRELUDE = 'const { store, tools } = given, model = "openai/gpt-5.2";';
const { createTools } = await run("merging", PRELUDE + merging);
const { research } = await run("with-chat", PRELUDE + withChat);

/** Ask a parent, which gives a task to a sub-agent with this model. */
function begin(subModel, tools) {
  globalThis.AI_SDK_DEFAULT_PROVIDER = { languageModel: () => subModel };
  const model = mockModel([{ toolName: "research", input: '{"task":"Find it."}' }, "Done."]);
  const ask = (input) => ai.streamText({ model, stopWhen: ai.isStepCount(9), ...input });
  const parent = { chat: newChat() };
  const waitUntil = (stored) => (parent.stored = stored);
  const page = new Page((body) => respond(parent.chat, body, ask, { tools, waitUntil }));
  parent.sent = page.sendMessage({ text: "Where?" });
  return parent;
}

/** A model that calls `search` in each step before `stepsMax`. */
function searcher(stepsMax) {
  const model = new MockLanguageModelV4({
    async doGenerate() {
      const { length } = model.doGenerateCalls;
      const call = { type: "tool-call", toolCallId: `c${length}`, toolName: "search", input: "{}" };
      const content = [length < stepsMax ? call : { type: "text", text: "In Oslo." }];
      const finishReason = { unified: length < stepsMax ? "tool-calls" : "stop" };
      return { content, finishReason, usage: { inputTokens: {}, outputTokens: {} } };
    },
  });
  return model;
}

function searchWith(execute) {
  given.tools.search = { inputSchema: ai.jsonSchema({ type: "object" }), execute };
}

test("a merged sub-agent's parts are marked on the page", async () => {
  const { chat, sent } = begin(mockModel(["In Oslo."]), createTools);
  await sent;

  const answer = (await load(chat)).at(-1);
  assert.deepEqual(outline(answer), ["research: In Oslo.", "In Oslo.", "Done."]);
  assert.deepEqual(answer.parts[2].providerMetadata, { contextstore: { inner: true } });
});

test("a sub-agent's chat has a retention, and is gone after its report", async () => {
  let expiresAt;
  searchWith(async () => {
    const [{ id }] = await take(store.list());
    return (expiresAt = (await store.context(id).info()).expires_at);
  });
  const { chat, sent } = begin(searcher(2), { research });
  await sent;

  assert.deepEqual(outline((await load(chat)).at(-1)), ["research: In Oslo.", "Done."]);
  assert.ok(Date.parse(expiresAt) - Date.now() < 3_700_000);
  assert.deepEqual(await take(store.list()), []);
});

const ENDS = {
  stop,
  clear: (chat) => chat.clear(),
  purge: (chat) => chat.delete({ purge: true }),
};
for (const [name, end] of Object.entries(ENDS)) {
  test(`a sub-agent and its chat end at the parent's ${name}`, async () => {
    let isSearching = false;
    searchWith((_, { abortSignal }) => (isSearching = true) && once(abortSignal, "abort"));
    const model = searcher(Infinity);
    const parent = begin(model, { research });
    await until(() => isSearching);
    assert.equal((await take(store.list())).length, 1);

    await end(parent.chat);
    await parent.stored;

    assert.deepEqual([model.doGenerateCalls.length, await take(store.list())], [1, []]);
  });
}
