// A question brings back messages that have left the window.

import assert from "node:assert/strict";
import { test } from "node:test";

import { newChat } from "./support.mjs";

test("a question that asks for recall gets an evicted message", async () => {
  const chat = newChat();
  await chat.update({ budget: 300, policy: { strategy: "last_n", recall: { when: "asked" } } });
  const texts = ["My locker has the code 4711.", ...Array(20).fill("Rain again. ".repeat(9))];
  await chat.append(texts.map((content) => ({ role: "user", content })));
  const question = { role: "user", content: "Which code has my locker?" };

  assert.equal((await chat.append(question)).recall, undefined);
  assert.ok((await chat.append(question, { recall: true })).recall?.seqs.includes(1));
});
