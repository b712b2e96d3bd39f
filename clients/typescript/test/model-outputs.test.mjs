// The model gets what a tool's `toModelOutput` returns, and the page gets the raw output.

import assert from "node:assert/strict";
import { test } from "node:test";

import { generateId, isStepCount, streamText, tool } from "ai";
import { load, respond } from "contextstore-client/ai-sdk";
import { z } from "zod";

import { mockModel } from "./models.mjs";
import { newChat } from "./support.mjs";

const LINK = "https://files.example.com/private/a1b2c3d4";
const orders = Array.from({ length: 2_000 }, (_, id) => ({ id, price: { euros: 10 } }));
const RAW = { link: LINK, orders };
const SUM = "2000 orders, 20000 euros";

/** @param {any} result */
function sumOf({ output }) {
  let euros = 0;
  for (const order of output.orders) euros += order.price.euros;
  return { type: "text", value: `${output.orders.length} orders, ${euros} euros` };
}

/** @param {(result: any) => any} toModelOutput */
function toolsWith(toModelOutput) {
  return { orders: tool({ inputSchema: z.object({}), execute: async () => RAW, toModelOutput }) };
}

/**
 * Let a turn pass. Returns the JSON of the model's last prompt.
 *
 * @param {any} chat
 * @param {any} tools
 * @param {(string | object)[]} answers
 */
async function ask(chat, tools, ...answers) {
  const model = mockModel(answers);
  /** @type {import("ai").UIMessage} */
  const message = { id: generateId(), role: "user", parts: [{ type: "text", text: "And now?" }] };
  const stopWhen = isStepCount(3);
  const answer = (/** @type {any} */ window) => streamText({ model, stopWhen, ...window });
  await (await respond(chat, { message }, answer, { tools })).text();
  return JSON.stringify(model.doStreamCalls.at(-1)?.prompt);
}

test("toModelOutput runs once on the whole result, and the page keeps the raw one", async () => {
  const chat = newChat({ budget: 2_000 });
  let runs = 0;
  const tools = toolsWith((result) => (runs++, sumOf(result)));

  assert.ok((await ask(chat, tools, { toolName: "orders" }, "Done.")).includes(SUM));
  assert.ok((await ask(chat, tools, "Yes.")).includes(SUM));

  assert.equal(runs, 1);
  assert.ok((await chat.window("openai")).used_tokens < 500);
  const parts = (await load(chat)).flatMap((/** @type {any} */ each) => each.parts);
  assert.deepEqual(parts.find((part) => part.type === "tool-orders").output, RAW);
});

test("a note lists nothing that toModelOutput has withheld", async () => {
  const chat = newChat({ budget: 2_000 });
  const tools = toolsWith(() => ({ type: "json", value: { report_id: "R-1042" } }));
  await ask(chat, tools, { toolName: "orders" }, "Done.");
  for (let turn = 0; turn < 6; turn++) await ask(chat, tools, "And so on. ".repeat(150));

  const prompt = await ask(chat, tools, "Yes.");

  assert.ok(prompt.includes("report_id: R-1042"));
  assert.ok(!prompt.includes(LINK));
});

test("a long value of toModelOutput is cut, and keeps its type", async () => {
  const chat = newChat({ budget: 2_000 });
  const text = "And so on. ".repeat(3_000);
  const tools = toolsWith(() => ({ type: "content", value: [{ type: "text", text }] }));

  const prompt = await ask(chat, tools, { toolName: "orders" }, "Done.");

  assert.ok(prompt.includes('"type":"content"') && prompt.includes("omitted"));
  assert.ok(prompt.length < 10_000);
});

test("a result that was stored without a model's output passes through the function uncut", async () => {
  const chat = newChat({ budget: 2_000 });
  const call = { type: "tool-orders", toolCallId: "c", state: "output-available", input: {} };
  await chat.append([
    { role: "user", content: "My orders?" },
    { id: "a", role: "assistant", parts: [{ type: "step-start" }, { ...call, output: RAW }] },
  ]);
  assert.ok((await chat.window("ai-sdk")).omitted.some(({ code }) => code === "truncated"));

  assert.ok((await ask(chat, toolsWith(sumOf), "Yes.")).includes(SUM));
});
