// @ts-nocheck
// What an app does to `messages` holds in every step, as with the plain SDK.

import assert from "node:assert/strict";
import { test } from "node:test";

import { isStepCount, streamText, tool } from "ai";
import { respond } from "contextstore-client/ai-sdk";

import { mockModel } from "./models.mjs";
import { inputSchema, json, question, say } from "./people.mjs";
import { newChat } from "./support.mjs";

const PASSAGE = { role: "user", content: "PASSAGE" };
const CHANGES = {
  appended: (messages) => [...messages, PASSAGE],
  "before the question": (messages) => messages.toSpliced(-1, 0, PASSAGE),
  "as system text": (messages) => [{ ...PASSAGE, role: "system" }, ...messages],
  "in place": (messages) => {
    messages.at(-1).content.push({ type: "text", text: "PASSAGE" });
    return messages;
  },
  "in place of a secret": (messages) => JSON.parse(json(messages).replace("SECRET", "PASSAGE")),
};

/** Answer with two calls, and return what the model has read in each step. */
async function prompts(chat, change, result, options) {
  const model = mockModel([{ toolName: "look" }, { toolName: "look" }, "Done."]);
  const tools = { look: tool({ inputSchema, execute: async () => result }) };
  const ask = (window) => {
    const messages = change(window.messages);
    return streamText({ model, stopWhen: isStepCount(5), ...window, messages, ...options });
  };
  await (await respond(chat, { message: question("QUESTION") }, ask, { tools })).text();
  return model.doStreamCalls.map(({ prompt }) => prompt);
}

const count = (prompt, word) => json(prompt).split(word).length - 1;

for (const [name, change] of Object.entries(CHANGES)) {
  for (const options of [{}, { instructions: "PROMPT" }]) {
    test(`a passage ${name} reaches each step, with ${json(options)}`, async () => {
      const chat = newChat();
      await say(chat, "SECRET", ["Noted."]);

      const read = await prompts(chat, change, "RESULT", options);

      const counts = (word) => read.map((prompt) => count(prompt, word));
      assert.deepEqual(counts("RESULT"), [0, 1, 2]);
      for (const word of ["PASSAGE", "QUESTION", ...Object.values(options)]) {
        assert.deepEqual(counts(word), [1, 1, 1], word);
      }
      assert.equal(count((await chat.page()).messages, "PASSAGE"), 0);
    });
  }

  test(`a passage ${name} outlives a compaction within its answer`, async () => {
    const chat = newChat({ budget: 1_500 });
    await say(chat, "SECRET", ["OLD ".repeat(700)]);

    const read = await prompts(chat, change, "word ".repeat(500));

    const last = read.at(-1);
    assert.ok(count((await chat.window("openai")).messages, "OLD") < 700);
    assert.deepEqual([count(last, "PASSAGE"), count(last, "QUESTION")], [1, 1]);
    assert.equal(last.at(-1).role, "tool");
    assert.equal(count(last, '"tool-call"'), count(last, '"tool-result"'));
    assert.ok(name.endsWith("secret") ? !count(last, "SECRET") : count(last, "OLD") < 700);
  });
}
