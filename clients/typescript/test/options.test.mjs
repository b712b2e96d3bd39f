// The names of options. tsc checks this file too, so each call also proves its types.

import assert from "node:assert/strict";
import { test } from "node:test";

import * as client from "contextstore-client";
import { load, loadTree, respond, withWindow } from "contextstore-client/ai-sdk";

import { newChat, QUESTION, store } from "./support.mjs";

// These are the names of `@fastpaca/fastpaca` 0.1. Apps rely on them: never change them here.
test("the options of the original client take effect under their own names", async () => {
  const original = client.createClient({
    baseUrl: `${process.env.CONTEXTSTORE_URL}/v1`,
    apiKey: "any",
  });
  for (const trigger of [0.2, 0.7]) {
    const chat = await original.context(newChat().id, {
      budget: 1_000,
      trigger,
      policy: { strategy: "manual", config: {} },
      metadata: { user: "42" },
    });
    for (let count = 0; count < 3; count++) await chat.append(QUESTION, { tokenCount: 100 });

    const stored = await store.context(chat.id).info();
    assert.deepEqual([stored.token_budget, stored.trigger_ratio], [1_000, trigger]);
    assert.deepEqual([stored.policy?.strategy, stored.metadata], ["manual", { user: "42" }]);
    assert.equal((await chat.context()).needs_compaction, trigger === 0.2);
  }
});

test("two different triggers are refused", () => {
  assert.throws(() => newChat({ trigger: 0.7, triggerRatio: 0.8 }), /only one/);
});

test("each call refuses an unknown option, names the nearest one, and changes nothing", async () => {
  const chat = newChat();
  await chat.append(QUESTION);
  const before = await chat.info();
  /** @type {[string, string, (options: any) => unknown][]} */
  const mistakes = [
    ["baseURL", "baseUrl", (options) => client.createClient(options)],
    ["triger", "trigger", (options) => store.context("a", options)],
    ["token_budget", "budget", (options) => store.context("a", options)],
    ["newest", "newestFirst", (options) => store.list(options).next()],
    ["per_context", "perContext", (options) => store.search("a", options)],
    ["replace", "replaces", (options) => store.remember({ user: "a" }, "A fact.", options)],
    ["dry_run", "dryRun", (options) => store.erase({ prefix: chat.id, ...options })],
    ["meta", "metadata", (options) => store.export({ prefix: chat.id, ...options })],
    ["context", "contextId", (options) => store.audit(options).next()],
    ["if_version", "ifVersion", (options) => chat.append(QUESTION, options)],
    ["bugdet", "budget", (options) => chat.step("openai", QUESTION, options)],
    ["modle", "model", (options) => chat.window("openai", options)],
    ["befor", "before", (options) => chat.switchBranch(options)],
    ["answerS", "answerMs", (options) => chat.turn({ ...QUESTION, id: "q" }, options)],
    ["fromat", "format", (options) => chat.history(options).next()],
    ["before", "beforeSeq", (options) => chat.page(options)],
    ["limt", "limit", (options) => chat.search("a", options)],
    ["after", "afterSeq", (options) => chat.follow(options).next()],
    ["trigger_ratio", "triggerRatio", (options) => chat.update(options)],
    ["cover", "covers", (options) => chat.compact(QUESTION, options)],
    ["atSeq", "seq", (options) => chat.fork(options)],
    ["polcy", "policy", (options) => chat.previewPolicy(options)],
    ["Range", "range", (options) => chat.file("a", options)],
    ["thru", "through", (options) => chat.clear(options)],
    ["purged", "purge", (options) => chat.delete(options)],
    ["budget", "budgetTokens", (options) => chat.context(options)],
    ["ofset", "offset", (options) => chat.getTail(options)],
    ["profiles", "profile", (options) => client.historyTools("openai", options)],
    ["maxChars", "charsMax", (options) => client.historyToolSet(chat, options)],
    ["maxChars", "charsMax", (options) => client.runHistoryTool(chat, "a", {}, options)],
    ["limits", "limit", (options) => load(chat, options)],
    ["medium", "media", (options) => loadTree(chat, options)],
    ["tool", "tools", (options) => withWindow(chat, options)],
    ["branch", "branches", (options) => respond(chat, {}, () => assert.fail(), options)],
  ];
  for (const [wrong, right, call] of mistakes) {
    const message = new RegExp(`"${wrong}". Did you mean "${right}"`);
    await assert.rejects(async () => call({ [wrong]: 1 }), { name: "TypeError", message });
  }
  await assert.rejects(chat.delete(/** @type {any} */ (true)), /as an object, with any of: purge/);
  assert.deepEqual(await chat.info(), before);
});
