// Usage and patched metadata, against a real node.

import assert from "node:assert/strict";
import { test } from "node:test";

import { generateText, stepCountIs, tool } from "ai";
import { MockLanguageModelV4 } from "ai/test";
import { z } from "zod";

import { ANSWER, newChat, QUESTION } from "./support.mjs";

/**
 * A model that gives one answer, for 100 tokens in and 10 out.
 *
 * @param {string} modelId
 * @param {any} content
 */
function model(modelId, content) {
  /** @type {any} */
  const doGenerate = {
    content: [content],
    finishReason: { unified: content.type === "text" ? "stop" : "tool-calls" },
    usage: { inputTokens: { total: 100, cacheRead: 60 }, outputTokens: { total: 10 } },
    warnings: [],
  };
  return new MockLanguageModelV4({ modelId, doGenerate });
}

test("each step of the AI SDK's result counts for its own model", async () => {
  const models = [
    model("small", { type: "tool-call", toolCallId: "c", toolName: "look", input: "{}" }),
    model("large", { type: "text", text: "On its way." }),
  ];
  const result = await generateText({
    model: models[0],
    prompt: "Where is my order?",
    tools: { look: tool({ inputSchema: z.object({}), execute: async () => "Shipped." }) },
    prepareStep: ({ stepNumber }) => ({ model: models[stepNumber] }),
    stopWhen: stepCountIs(2),
  });
  const chat = newChat();
  await chat.append([QUESTION, result]);

  const counts = {
    input_tokens: 100,
    output_tokens: 10,
    cache_read_tokens: 60,
    cache_write_tokens: 0,
    reasoning_tokens: 0,
  };
  assert.deepEqual((await chat.info()).usage, { small: counts, large: counts });
  const page = await chat.page({ format: "ai-sdk-model" });
  assert.deepEqual(page.seqs, [1, 2, 3, 4]);
  assert.doesNotMatch(JSON.stringify(page.messages), /usage/);
});

test("the responses of providers keep their usage", async () => {
  const chat = newChat({ model: "nova-pro" });
  const content = { role: "model", parts: [{ text: "Yes." }] };
  const message = { role: "assistant", content: [{ text: "Yes." }] };
  await chat.append([
    QUESTION,
    { model: "a", choices: [{ message: ANSWER }], usage: { prompt_tokens: 1 } },
    { model: "b", object: "response", output: [ANSWER], usage: { input_tokens: 2 } },
    { modelVersion: "c", candidates: [{ content }], usageMetadata: { promptTokenCount: 3 } },
    { stopReason: "end_turn", output: { message }, usage: { inputTokens: 4 } },
  ]);

  const sums = Object.entries((await chat.info()).usage);
  const read = sums.map(([name, usage]) => [name, usage.input_tokens]);
  assert.deepEqual(Object.fromEntries(read), { a: 1, b: 2, c: 3, "nova-pro": 4 });
});

test("a patch reaches the UI message and a stream, but not the window", async () => {
  const chat = newChat();
  const parts = [{ type: "step-start" }, { type: "text", text: "On its way." }];
  await chat.append([QUESTION, { id: "a/1", role: "assistant", parts, metadata: { at: 1 } }]);
  const before = await chat.window("ai-sdk");
  const stop = new AbortController();
  /** @type {object[]} */
  const seen = [];
  const onMetadata = (/** @type {object} */ event) => (seen.push(event), stop.abort());
  const patched = { seq: 2, metadata: { at: 1, rating: "up" } };

  for await (const { seq } of chat.follow({ signal: stop.signal, onMetadata })) {
    if (seq < 2) continue;
    assert.deepEqual(await chat.patchMessageMetadata("a/1", { rating: "up" }), patched);
  }

  assert.deepEqual(seen, [patched]);
  const page = await chat.page({ format: "ai-sdk" });
  assert.deepEqual(page.messages[1].metadata, patched.metadata);
  assert.deepEqual((await chat.page()).metadata, { 2: patched.metadata });
  assert.deepEqual(await chat.window("ai-sdk"), before);
});
