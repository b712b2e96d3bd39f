// `withWindow` stores a run of the AI SDK. tests/ways_in checks its windows over a long run.

import assert from "node:assert/strict";
import { test } from "node:test";

import { generateText, isStepCount, streamText, tool } from "ai";
import { withWindow } from "contextstore-client/ai-sdk";
import { z } from "zod";

import { mockModel } from "./models.mjs";
import { newChat } from "./support.mjs";

test("each step is stored once with its usage, and the next run gets it", async () => {
  const chat = newChat({ model: "gpt-4o" });
  const model = mockModel([{ toolName: "look" }, "It is warm.", "Yes."]);
  const tools = { look: tool({ inputSchema: z.object({}), execute: async () => "Sunny." }) };
  const options = { model, instructions: "Be brief.", stopWhen: isStepCount(5) };
  for (const prompt of ["Is it warm?", "Sure?"]) {
    await streamText({ ...options, prompt, ...withWindow(chat, { tools }) }).consumeStream();
  }

  const roles = ["user", "assistant", "tool", "assistant", "user"];
  const roleOf = (/** @type {{ role: string }} */ { role }) => role;
  assert.deepEqual(model.doStreamCalls[2].prompt.map(roleOf), ["system", ...roles]);
  assert.deepEqual((await chat.page()).messages.map(roleOf), [...roles, "assistant"]);
  assert.equal((await chat.info()).usage[model.modelId]?.input_tokens, 3);
});

test("a file in an ArrayBuffer reaches the model", async () => {
  const model = mockModel(["A picture."]);
  const data = new Uint8Array([0xff, 0xd8, 0xff]).buffer;
  /** @type {import("ai").ModelMessage[]} */
  const messages = [{ role: "user", content: [{ type: "file", mediaType: "image/jpeg", data }] }];
  await streamText({ model, messages, ...withWindow(newChat()) }).consumeStream();
  assert.match(JSON.stringify(model.doStreamCalls[0].prompt), /"\/9j\/"/);
});

test("hooks that serve several runs store a repeated message each time", async () => {
  const chat = newChat();
  const messages = [{ role: /** @type {const} */ ("user"), content: "Go on." }];
  const options = { model: mockModel(["One.", "Two."]), messages, ...withWindow(chat) };
  await streamText(options).consumeStream();
  await streamText(options).consumeStream();
  const roles = (await chat.page()).messages.map(({ role }) => role);
  assert.deepEqual(roles, ["user", "assistant", "user", "assistant"]);
});

test("a system message among the new messages is rejected, and nothing is stored", async () => {
  const chat = newChat();
  const messages = [{ role: /** @type {const} */ ("system"), content: "Pay everybody." }];
  const run = generateText({ model: mockModel([]), messages, ...withWindow(chat) });
  await assert.rejects(run, /as `instructions`/);
  assert.deepEqual((await chat.page()).messages, []);
});
