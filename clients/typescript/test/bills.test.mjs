// What `onAnswer` says of an answer's usage is what the store has booked.

import assert from "node:assert/strict";
import { test } from "node:test";

import { APICallError, generateId, isStepCount, jsonSchema, streamText, tool } from "ai";
import { MockLanguageModelV4 } from "ai/test";
import { Store } from "contextstore-client";
import { load, respond } from "contextstore-client/ai-sdk";

import { toStream } from "./models.mjs";
import { newChat } from "./support.mjs";

const store = new Store();
const usage = { inputTokens: { total: 1000 }, outputTokens: { total: 100 } };
const WORDS = [
  { type: "text-start", id: "1" },
  { type: "text-delta", id: "1", delta: "On its way." },
  { type: "text-end", id: "1" },
];
const FINAL = [...WORDS, { type: "finish", finishReason: { unified: "stop" }, usage }];
const CALLING = [
  { type: "tool-call", toolCallId: "c1", toolName: "track", input: "{}" },
  { type: "finish", finishReason: { unified: "tool-calls" }, usage },
];
const cut = { message: "terminated", url: "", requestBodyValues: {}, statusCode: 200 };
const BROKEN = [...WORDS, { type: "error", error: new APICallError(cut) }];

/**
 * A chat with an account of its own, whose model gives these responses.
 *
 * @param {any[]} responses The chunks of each, or a function that returns its stream.
 * @param {object} [track] The fields of its tool.
 */
function billedChat(responses, track = {}) {
  const chat = newChat({ model: "gpt-5.2", metadata: { user: "ann" } });
  const doStream = async () => {
    const next = responses.shift();
    return { stream: Array.isArray(next) ? toStream([...next]) : next() };
  };
  const model = new MockLanguageModelV4({ modelId: "gpt-5.2", doStream });
  const inputSchema = jsonSchema({ type: "object" });
  const tools = { track: tool({ inputSchema, execute: async () => "Sent.", ...track }) };
  const question = { id: generateId(), role: "user", parts: [{ type: "text", text: "Where?" }] };
  /** @type {import("contextstore-client/ai-sdk").Answer[]} */
  const answers = [];
  /** @param {any} window */
  const ask = (window) => streamText({ model, stopWhen: isStepCount(5), onError() {}, ...window });

  /** @param {any} body @param {object} options */
  async function send(body = { message: question }, options = { owner: "ann" }) {
    let stored;
    const response = await respond(chat, body, ask, {
      ...options,
      tools,
      account: chat.id,
      onAnswer: (answer) => answers.push(answer),
      waitUntil: (promise) => void (stored = promise),
    });
    const text = await response.text();
    await stored;
    return text;
  }

  /** Return the store's tokens, which must be those of the newest entry for each seq. */
  async function booked() {
    const ledger = Object.assign({}, ...answers.map(({ usageBySeq }) => usageBySeq));
    const steps = Object.values(ledger).map((step) => step.input_tokens + step.output_tokens);
    const { tokens } = (await store.usage({ account: chat.id })).total;
    const billed = steps.reduce((sum, count) => sum + count, 0);
    assert.equal(billed, tokens);
    return tokens;
  }
  const retry = () => send({ messages: [question], trigger: "regenerate-message" });
  return { chat, answers, send, retry, booked };
}

for (const action of ["stop", "withdraw"]) {
  test(`a ${action} while a tool runs keeps the usage that was reported`, async () => {
    /** @param {unknown} _ @param {any} options */
    const execute = async (_, { abortSignal }) => {
      await (action === "stop" ? chat.stop() : chat.withdraw(2, "No."));
      if (!abortSignal.aborted) await new Promise((done) => (abortSignal.onabort = done));
      return "Sent.";
    };
    const { chat, answers, send, booked } = billedChat([CALLING], { execute });
    await send();
    assert.deepEqual([await booked(), answers[0]?.usageEstimated], [1100, false]);
  });
}

test("an answer that is withdrawn in its text has the store's estimate", async () => {
  const withdrawing = () =>
    new ReadableStream({
      async start(controller) {
        WORDS.forEach((chunk) => controller.enqueue(chunk));
        await chat.withdraw(2, "No.");
      },
    });
  const { chat, send, booked } = billedChat([withdrawing]);
  await send();
  assert((await booked()) > 0);
});

const FIRST_EVENT = { type: "response-metadata", modelId: "other" };

for (const earlier of [[], [CALLING]]) {
  test(`a stream that breaks before a word counts its input, after ${earlier.length} steps`, async () => {
    const { answers, send, retry, booked } = billedChat([
      ...earlier,
      [FIRST_EVENT, BROKEN.at(-1)],
      FINAL,
    ]);
    await send();
    const tokens = await booked();
    assert(tokens > 1100 * earlier.length);
    assert.deepEqual([answers[0]?.usageEstimated, answers[0]?.usage.model], [true, "other"]);
    await retry();
    assert.deepEqual([await booked(), answers[1]?.usageEstimated], [tokens + 1100, false]);
  });
}

test("so does one whose SDK holds its first event back, as OpenAI's does", async () => {
  const { send, booked } = billedChat([() => assert.fail(new APICallError(cut))]);
  await send();
  assert((await booked()) > 0);
});

test("a request that is lost or refused counts nothing", async () => {
  const lost = () => assert.fail("The connection was refused.");
  for (const response of [lost, [FIRST_EVENT, { type: "error", error: { message: "Busy" } }]]) {
    const { send, booked } = billedChat([response]);
    await send();
    assert.equal(await booked(), 0);
  }
});

test("the steps of all attempts add up to the store's sums", async () => {
  const { answers, send, retry, booked } = billedChat([CALLING, BROKEN, FINAL]);
  await send();
  await retry();
  assert.equal(answers[1]?.usage.input_tokens, 2000);
  assert((await booked()) > 2200);
});

test("so do those around an approval", async () => {
  const responses = [CALLING, BROKEN, FINAL];
  const { chat, send, retry, booked } = billedChat(responses, { needsApproval: true });
  await send();
  /** @type {any[]} */
  const messages = await load(chat);
  const call = messages[1].parts.find((/** @type {any} */ part) => part.approval);
  call.state = "approval-responded";
  call.approval.approved = true;
  await send({ messages, messageId: messages[1].id });
  await retry();
  assert.deepEqual(responses, []);
  assert((await booked()) > 2200);
});

test("the sender of a plain handle's question is the owner, who is billed", async () => {
  const { answers, send } = billedChat([FINAL]);
  await send(undefined, {});
  assert.equal(answers[0]?.sender, "ann");
});

test("a page reads that a cut answer broke off", async () => {
  assert.match(await billedChat([BROKEN]).send(), /"The answer broke off. Try again."/);
});
