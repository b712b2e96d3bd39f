// Accounts, limits and the usage of an answer, against a real node.

import { until } from "./browser.mjs";
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import { generateId, streamText } from "ai";
import { MockLanguageModelV4 } from "ai/test";
import { LimitReached, Store } from "contextstore-client";
import { follow, load, openChat, respond } from "contextstore-client/ai-sdk";
import { LivePage } from "contextstore-client/browser";

import { startOf } from "../dist/esm/periods.js";
import { examples, read, run } from "./manual.mjs";
import { toStream } from "./models.mjs";
import { newChat } from "./support.mjs";

const store = new Store();
const BILLED = { inputTokens: { total: 1_000_000 }, outputTokens: { total: 100_000 } };
const UNREPORTED = { inputTokens: {}, outputTokens: {} };

/** @returns {any} */
const asking = (id = generateId()) => ({
  message: { id, role: "user", parts: [{ type: "text", text: "Where is my order?" }] },
});

/** @param {object} last The stream's last chunk. */
function askUntil(last) {
  const text = [
    { type: "text-start", id: "1" },
    { type: "text-delta", id: "1", delta: "On its way." },
    { type: "text-end", id: "1" },
  ];
  const doStream = async () => ({ stream: toStream([...text, last]) });
  const model = new MockLanguageModelV4({ modelId: "gpt-5.2", doStream });
  return (/** @type {any} */ window) => streamText({ model, onError() {}, ...window });
}

/** @param {object} usage */
const askFor = (usage) => askUntil({ type: "finish", finishReason: { unified: "stop" }, usage });

/**
 * @param {any} chat
 * @param {any} ask
 * @returns {Promise<import("contextstore-client/ai-sdk").Answer>}
 */
function answerOf(chat, ask) {
  return new Promise((onAnswer, reject) => {
    const answering = respond(chat, asking(), ask, { owner: "ann", onAnswer, onError: String });
    answering.then((response) => response.text()).catch(reject);
  });
}

test("a period begins by the calendar of its zone", () => {
  const periods = JSON.parse(readFileSync(new URL("periods.json", import.meta.url), "utf8"));
  for (const [per, timeZone, now, start] of periods)
    assert.equal(startOf({ per, timeZone }, Date.parse(now)), new Date(start).toISOString());
});

test("a wrong limit or a missing user is an error", async () => {
  const turn = (/** @type {any} */ limit) => newChat().turn(asking().message, { limits: [limit] });
  await assert.rejects(turn({ answers: 1 }), /either per/);
  await assert.rejects(turn({ answers: 1, per: "daily" }), /hour, day/);
  await assert.rejects(turn({ answers: 1, per: "day", timezone: "UTC" }), /"timeZone"/);
  await assert.rejects(turn({ answers: 1, per: "day", timeZone: "Berlin" }), RangeError);
  await assert.rejects(turn({ cost: 1, per: "day" }), /needs prices/);
  await assert.rejects(store.usage({ user: undefined }), /must not be missing/);
  await assert.rejects(store.usage({ account: undefined }), /must not be missing/);
});

test("the manual's plan holds, and says what is left", async () => {
  Object.assign(globalThis, { planned: { store, respond, ask: askFor(BILLED) } });
  const code = examples(read("using/plans.md"))[0];
  const app = await run("plan", `const { store, respond, ask } = globalThis.planned;\n${code}`);
  const org = generateId();
  /** @param {string} user */
  const untilRefused = async (user) => {
    for (let count = 0; ; count++) {
      const chat = newChat();
      const response = await app.answer(chat, asking(), user, org);
      const text = await response.text();
      if (!response.ok) return [count, response.status, text, await load(chat)];
    }
  };
  const own = "You have reached your limit of 50 answers.";
  assert.deepEqual(await untilRefused("ann"), [50, 429, own, []]);
  assert.deepEqual(await app.whatIsLeft("ann", org), [0, 50]);
  const shared = "Your account has reached its spending limit.";
  assert.deepEqual(await untilRefused("bob"), [17, 429, shared, []]);
  assert.deepEqual(await app.whatIsLeft("bob", org), [33, 0]);
});

test("a turn throws LimitReached, and usage stays until it is erased", async () => {
  const [user, account] = [generateId(), generateId()];
  const terms = { account, limits: [{ answers: 1, since: new Date(0) }] };
  const begin = () => newChat({ metadata: { user } }).turn(asking().message, terms);
  await (await begin()).append({ role: "assistant", content: "On its way." });
  await store.erase({ metadata: { user }, keepUsage: true });

  const error = await begin().catch((error) => error);
  assert(error instanceof LimitReached);
  assert.deepEqual([error.limits[0]?.used, error.limits[0]?.left], [1, 0]);
  const { rows } = await store.usage({ account, since: new Date(0), by: "user" });
  assert.deepEqual([rows.length, rows[0]?.name, rows[0]?.answers], [1, user, 1]);
  assert.equal(await store.eraseAccount(account), true);
  await (await begin()).leave();
});

test("each tab shows a refusal in words, and keeps the question", async (context) => {
  const [{ id }, user] = [newChat(), generateId()];
  const limits = [{ answers: 0, since: new Date(0) }];
  /** @type {typeof globalThis.fetch} */
  const fetch = async (url, init) => {
    const request = new Request(`http://page${url}`, init);
    if (request.method === "POST")
      return respond(store.context(id), await request.json(), askFor(BILLED), {
        owner: user,
        limits,
      });
    return follow(/** @type {any} */ (await openChat(store, id, user, "follow")), request);
  };
  const page = new LivePage(`/chats/${id}`, { fetch });
  context.after(page.connect());
  const otherTab = new LivePage(`/chats/${id}`, { fetch });
  context.after(otherTab.connect());
  await until(() => page.state.isCurrent && otherTab.state.isCurrent);

  await page.send("Where is my order?");

  const [{ status, error, message }] = /** @type {any} */ (page.state.pending);
  assert.deepEqual([status, error], ["unsent", "You have reached your limit of 0 answers."]);
  assert.deepEqual([message.parts[0].text, page.state.access], ["Where is my order?", "open"]);
  const [key] = Object.keys(window.localStorage).filter((key) => key.includes(message.id));
  window.dispatchEvent(new window.StorageEvent("storage", { key })); // As a browser tells other tabs.
  const reloaded = new LivePage(`/chats/${id}`, { fetch });
  context.after(reloaded.connect());
  await until(() => reloaded.state.isCurrent);
  for (const { state } of [otherTab, reloaded])
    assert.deepEqual([state.pending[0]?.status, state.pending[0]?.error], [status, error]);

  limits.pop();
  await page.resend(message.id);
  await until(() => page.state.messages.length === 2);
});

test("an answer has its id, its sender and its usage", async () => {
  const chat = newChat();
  const { id, sender, usage, usageEstimated } = await answerOf(chat, askFor(BILLED));
  assert.deepEqual([id, sender], [(await load(chat))[1]?.id, "ann"]);
  assert.deepEqual([usage.model, usage.input_tokens, usageEstimated], ["gpt-5.2", 1e6, false]);
});

for (const [ending, ask] of Object.entries({
  completed: askFor(UNREPORTED),
  failed: askUntil({ type: "error", error: "The connection was reset." }),
})) {
  test(`an answer that has ${ending} without a report has the store's estimate`, async () => {
    const chat = newChat({ model: "gpt-5.2" });
    const answer = await answerOf(chat, ask);
    const { model, ...counts } = answer.usage;
    assert.deepEqual([answer.ending, answer.usageEstimated], [ending, true]);
    assert.deepEqual((await chat.info()).usage, { [`${model}`]: counts });
    assert(counts.input_tokens > 0 && counts.output_tokens > 0);
  });
}
