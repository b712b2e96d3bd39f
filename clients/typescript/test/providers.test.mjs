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

/**
 * Answer a question with a stream that has passed through OpenAI's SDK.
 * @param {"chat" | "responses"} api
 * @param {object[]} events
 */
async function read(api, events) {
  const body = events.map((each) => `data: ${JSON.stringify(each)}\n\n`).join("");
  const openai = new OpenAI({ apiKey: "-", fetch: async () => new Response(body) });
  const stream = await (api === "chat"
    ? openai.chat.completions.create({ model: "m", messages: [], stream: true })
    : openai.responses.create({ model: "m", stream: true }));
  const turn = await newChat().turn(QUESTION);
  let shown = "";
  try {
    for await (const text of turn.read(stream)) shown += text;
  } catch (error) {
    await turn.fail(error);
  }
  await turn.leave();

  return { turn, shown };
}

/**
 * @param {object[]} deltas
 * @param {string | null} reason
 */
function chunksOf(deltas, reason = "stop") {
  const choices = [...deltas.map((delta) => ({ delta })), { delta: {}, finish_reason: reason }];
  return choices.map((choice) => ({ choices: [{ index: 0, ...choice }] }));
}

test("streamed reasoning is stored whole, as DeepSeek and Mistral send it", async () => {
  const thinking = (text = "") => ({ type: "thinking", thinking: [{ type: "text", text }] });
  const deepseek = [
    { reasoning_content: "12 " },
    { reasoning_content: "squared" },
    { content: "1" },
  ];
  const mistral = [
    { content: [thinking("12 ")] },
    { content: [thinking("squared"), { type: "text", text: "1" }] },
  ];
  for (const deltas of [deepseek, mistral]) {
    const { turn, shown } = await read("chat", chunksOf([...deltas, { content: "44" }]));

    assert.deepEqual([shown, turn.answer, turn.ending], ["144", "144", "completed"]);
    assert.match(JSON.stringify(turn.messages), /12 squared/);
  }
});

test("streamed calls that share an index come out once each", async () => {
  const call = (id = "", text = "") => ({
    tool_calls: [{ index: 0, id, function: { name: "tide", arguments: text } }],
  });
  const deltas = [call("a", '{"at":'), call("", '"Oslo"}'), call("b", "{}")];

  const { turn } = await read("chat", chunksOf(deltas, "tool_calls"));

  const calls = turn.calls.map((each) => [each.id, each.arguments]);
  assert.deepEqual(calls, [
    ["a", { at: "Oslo" }],
    ["b", {}],
  ]);
});

test("the items of Responses count if its last event does not repeat them", async () => {
  const content = [{ type: "output_text", text: "Noon." }];
  const events = [
    { type: "response.output_text.delta", delta: "Noon." },
    { type: "response.output_item.done", item: { type: "message", role: "assistant", content } },
    { type: "response.completed", response: { status: "completed", output: [] } },
  ];

  assert.equal((await read("responses", events)).turn.answer, "Noon.");
  await assert.rejects(read("responses", [events[0], ...events]), /lacks text/);
});

test("text that only deltas have is stored", async () => {
  const deltas = ["No", "on."].map((delta) => ({ type: "response.output_text.delta", delta }));
  const last = { type: "response.completed", response: { status: "completed", output: [] } };
  const empty = { type: "message", id: "msg_1", role: "assistant", content: [] };
  const call = { type: "function_call", call_id: "c", name: "tide", arguments: "{}" };
  const partsAfter = async (/** @type {object[]} */ items) => {
    const done = items.map((item) => ({ type: "response.output_item.done", item }));
    const { turn } = await read("responses", [...deltas, ...done, last]);
    return turn.messages.flatMap(({ parts }) => parts).map((part) => part.text ?? part.type);
  };

  assert.deepEqual(await partsAfter([]), ["Noon."]);
  assert.deepEqual(await partsAfter([empty]), ["Noon."]);
  assert.deepEqual(await partsAfter([call]), ["Noon.", "tool_call"]);
});

test("reasoning that only deltas have is stored", async () => {
  const content = [{ type: "output_text", text: "Noon." }];
  const message = { type: "message", role: "assistant", content };
  for (const items of [[], [{ type: "reasoning", id: "rs_1", summary: [] }]]) {
    const response = { status: "completed", output: [...items, message] };

    const { turn } = await read("responses", [
      { type: "response.reasoning_text.delta", delta: "The moon is full." },
      { type: "response.completed", response },
    ]);

    assert.equal(turn.answer, "Noon.");
    assert.match(JSON.stringify(turn.messages[0]), /The moon is full/);
  }
});

test("a stream that would lose something says why", async () => {
  const failed = { type: "response.failed", response: { error: { message: "Out of tea." } } };
  const changed = [{ reasoning: "Hm" }, { reasoning: ["Hm"] }];

  await assert.rejects(read("chat", chunksOf([{ content: "At" }], null)), /ended before/);
  await assert.rejects(read("chat", chunksOf(changed)), /changed the type/);
  await assert.rejects(read("responses", [failed]), /Out of tea/);
  await assert.rejects(read("chat", [{ type: "message_start" }]), /no chunk of OpenAI/);
});

test("a stream fails if its end lacks an item, or is no end", async () => {
  const item = (event = "", type = "") => ({
    type: `response.output_item.${event}`,
    item: { type },
  });
  const response = { status: "completed", output: [{ type: "message" }] };
  const last = { type: "response.completed", response };
  const [first, second] = chunksOf([{ role: "assistant" }, { content: "At" }]);
  const usage = { choices: [], usage: { completion_tokens: 1 } };
  const failed = { choices: [{ delta: {}, error: { message: "Out of tea." } }] };

  await assert.rejects(read("responses", [item("done", "reasoning"), last]), /lacks a reasoning/);
  await assert.rejects(read("responses", [item("added", "custom_tool_call"), last]), /a custom/);
  await assert.rejects(read("chat", [first, usage, second]), /ended before/);
  await assert.rejects(read("chat", [first, failed]), /Out of tea/);
  assert.equal((await read("chat", [first, second, usage])).turn.ending, "completed");
});

test("a later stop does not hide that the answer was cut", async () => {
  const { turn } = await read("chat", [
    ...chunksOf([{ content: "At" }], "length"),
    ...chunksOf([]),
  ]);

  assert.equal(turn.ending, "length");
});

test("pictures and signed thinking stay apart", async () => {
  const images = ["a", "b"].map((name) => ({
    index: 0,
    type: "image_url",
    image_url: { url: `${LINK}/${name}` },
  }));
  const blocks = ["s", "t"].map((signature) => ({ type: "thinking", thinking: "Hm", signature }));
  const deltas = [0, 1].map((at) => ({ images: [images[at]], thinking_blocks: [blocks[at]] }));

  const { turn } = await read("chat", chunksOf([...deltas, { content: "Here." }]));

  assert.doesNotMatch(JSON.stringify(turn.messages), /ahttps|HmHm/);
});

test("a call runs unchanged if it comes as an object, or only in a whole message", async () => {
  const input = { to: null, constructor: "Ada" };
  const calls = (/** @type {unknown} */ given) => [
    { id: "a", type: "function", function: { name: "tide", arguments: given } },
  ];
  const message = { tool_calls: calls(JSON.stringify(input)) };
  const whole = [{ choices: [{ message, finish_reason: "stop" }] }];
  for (const events of [chunksOf([{ tool_calls: calls(input) }]), whole]) {
    const { turn } = await read("chat", events);

    assert.deepEqual(turn.calls[0]?.arguments, input);
  }
});

test("the last chunk does not replace the streamed text", async () => {
  const content = { role: "model", parts: [{ text: " noon." }] };
  const turn = await newChat().turn(QUESTION);
  turn.write("At noon.");

  const appended = turn.append({ candidates: [{ content, finishReason: "STOP" }] });

  await assert.rejects(appended, /lacks text/);
  await turn.leave();
});

test("a program of Claude that waits for a tool gets its container", async () => {
  const content = [
    { type: "server_tool_use", id: "p", name: "code_execution", input: {} },
    { type: "tool_use", id: "c", name: "tide", input: {} },
  ];
  const turn = await newChat().turn(QUESTION);
  await turn.append({ type: "message", role: "assistant", content, container: { id: "box" } });

  const window = await turn.step("anthropic", { role: "tool", tool_call_id: "c", content: "12" });

  assert.equal(window.request.container, "box");
  await turn.leave();
});
