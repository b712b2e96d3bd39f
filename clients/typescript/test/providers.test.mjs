// What a provider has sent is stored whole, through openai 7.74.1 and @google/genai 3.6.1.
// tests/clients/frameworks/test_providers.py names public recordings with these shapes.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { test } from "node:test";

import { GoogleGenAI } from "@google/genai";
import OpenAI from "openai";
import { newChat } from "./support.mjs";

const QUESTION = { id: "m1", role: "user", content: "When is high tide?" };
const LINK = "https://example.com/tides";

/** @type {Record<string, (url: string) => Promise<object>>} */
const SDKS = {
  chat: (baseURL) =>
    new OpenAI({ baseURL, apiKey: "-" }).chat.completions.create({ model: "m", messages: [] }),
  responses: (baseURL) => new OpenAI({ baseURL, apiKey: "-" }).responses.create({ model: "m" }),
  gemini: (baseUrl) =>
    new GoogleGenAI({ apiKey: "-", httpOptions: { baseUrl } }).models.generateContent({
      model: "m",
      contents: "When?",
    }),
};

/**
 * Answer a question with a response that has passed through an SDK.
 * @param {string} sdk
 * @param {object} body
 */
async function answer(sdk, body) {
  const server = createServer((_, response) => {
    response.writeHead(200, { "content-type": "application/json", connection: "close" });
    response.end(JSON.stringify(body));
  }).listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = /** @type {any} */ (server.address());
  const response = await SDKS[sdk](`http://127.0.0.1:${port}`).finally(() => server.close());
  const chat = newChat();
  const turn = await chat.turn(QUESTION);
  await turn.append(response).catch((error) => turn.fail(error));
  const { messages } = await chat.page({ format: "ai-sdk" });
  const parts = /** @type {any[]} */ (messages).flatMap((each) => each.parts);
  return { chat, turn, links: parts.flatMap((part) => part.url ?? []) };
}

test("an answer that Gemini blocks fails, and is the model's", async () => {
  for (const blocked of [
    { candidates: [{ content: {}, finishReason: "SAFETY" }] },
    { candidates: [{ finishReason: "SAFETY" }] },
    { promptFeedback: { blockReason: "SAFETY" } },
  ]) {
    const { turn } = await answer("gemini", blocked);

    assert.equal(turn.ending, "failed");
    const stored = turn.messages.map(({ role, metadata }) => [role, metadata.finish_reason]);
    assert.deepEqual(stored, [["assistant", "SAFETY"]]);
  }
});

test("Gemini's sources are shown", async () => {
  const content = { role: "model", parts: [{ text: "Noon." }] };
  const groundingMetadata = { groundingChunks: [{ web: { uri: LINK } }] };
  const candidates = [{ content, groundingMetadata, finishReason: "STOP" }];

  assert.deepEqual((await answer("gemini", { candidates })).links, [LINK]);
});

test("neither sources nor bookkeeping are sent back", async () => {
  const said = { role: "assistant", content: "Noon." };
  const message = { ...said, provider_metadata: { gateway: {} }, padding: "ab" };

  const { chat, links } = await answer("chat", { choices: [{ message }], citations: [LINK] });

  assert.deepEqual(links, [LINK]);
  assert.deepEqual((await chat.window("openai")).messages[1], said);
});

test("a response without output reports its error, or its limit", async () => {
  const empty = { object: "response", output: [] };
  const failed = { ...empty, status: "failed", error: { message: "Out of tea." } };

  await assert.rejects(answer("responses", failed), /Out of tea/);
  await assert.rejects(answer("responses", { ...empty, status: "completed" }), /no message/);
  const { turn } = await answer("responses", { ...empty, status: "incomplete" });
  assert.equal(turn.ending, "length");
});

test("streamed text alone fails an answer in which the model has called a tool", async () => {
  const turn = await newChat().turn(QUESTION);

  assert.throws(() => turn.write(/** @type {any} */ ([{ type: "thinking" }])), /takes a string/);
  turn.write("Let me look.", { finishReason: "tool_calls" });
  await turn.finish();

  assert.equal(turn.ending, "failed");
});
