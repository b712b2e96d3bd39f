// Two tabs with `useLiveChat`, which talk only to the app's routes.

import { render, until } from "./browser.mjs";
import assert from "node:assert/strict";
import { test } from "node:test";

import { useChat } from "@ai-sdk/react";
import { DefaultChatTransport, streamText } from "ai";
import { follow, respond, stop } from "contextstore-client/ai-sdk";
import { useLiveChat } from "contextstore-client/react";

import { mockModel } from "./models.mjs";
import { ANSWER, newChat, QUESTION } from "./support.mjs";

/**
 * @param {import("node:test").TestContext} context
 * @param {any} chat
 * @param {any} [model]
 */
async function openTab(context, chat, model, status = 200) {
  /** @type {typeof globalThis.fetch} */
  const fetch = async (url, init) => {
    const request = new Request(`http://page${url}`, init);
    if (request.method === "GET" && status !== 200) return new Response(null, { status });
    if (request.method === "GET") return follow(chat, request, { limit: 4 });
    if (request.method === "DELETE") return stop(chat);
    return respond(chat, await request.json(), (window) => streamText({ model, ...window }));
  };
  const transport = new DefaultChatTransport({ fetch });
  const tab = render(() => useLiveChat(useChat({ transport }), "/live", { fetch }));
  context.after(tab.close);
  await until(() => tab.current);
  const texts = () =>
    tab.current.messages.map((/** @type {any} */ { parts }) => parts.at(-1)?.text);
  const shows = (/** @type {string[]} */ expected, status = "ready") =>
    until(() => `${texts()}` === `${expected}` && tab.current.status === status);
  return Object.assign(tab, { shows });
}

test("a second tab sees an answer grow, and stops it for both", async (context) => {
  const [chat, model] = [newChat(), mockModel(["One two three four five"], new Promise(() => {}))];
  const tabs = [await openTab(context, chat, model), await openTab(context, chat)];
  tabs[0].current.sendMessage({ text: "Count." });
  for (const tab of tabs) await tab.shows(["Count.", "One two"], "streaming");
  await (await openTab(context, chat, undefined, 403)).current.stop(); // It shows no answer.
  assert.ok((await chat.page()).messages[1].metadata.unfinished);
  await tabs[1].current.stop();
  for (const tab of tabs) await tab.shows(["Count.", "One two"]);
});

test("edits, ratings, erasures and a delete reach every tab", async (context) => {
  const [chat, model] = [newChat(), mockModel(["Cold.", "Warm."])];
  const tabs = [await openTab(context, chat, model), await openTab(context, chat, model)];
  await tabs[0].current.sendMessage({ text: "Oslo?" });
  await tabs[1].shows(["Oslo?", "Cold."]);
  const [{ id: messageId }] = tabs[1].current.messages;
  await tabs[1].current.sendMessage({ text: "Rome?", messageId });
  for (const tab of tabs) await tab.shows(["Rome?", "Warm."]);
  assert.equal(tabs[0].current.messages[0].id, messageId);
  await chat.patchMessageMetadata(4, { rating: "up" });
  await until(() =>
    tabs.every((/** @type {any} */ tab) => tab.current.messages[1].metadata?.rating),
  );
  await chat.eraseMessage(3);
  for (const tab of tabs) await tab.shows(["Warm."]);
  await chat.delete();
  for (const tab of tabs) await tab.shows([]);
});

test("older messages are loaded on demand", async (context) => {
  const [chat, messages] = [newChat(), Array(3).fill([QUESTION, ANSWER]).flat()];
  await chat.append(messages);
  const [tab, texts] = [await openTab(context, chat), messages.map(({ content }) => content)];
  await tab.shows(texts.slice(2));
  await tab.current.loadOlder();
  await tab.shows(texts);
  assert.equal(tab.current.hasOlder, false);
});

test("who follows a chat before it has an owner gets none of its messages", async () => {
  const chat = newChat();
  const response = await follow(chat, new Request("http://page/live?cursor=0"));
  await chat.append(QUESTION);
  assert.doesNotMatch(await response.text(), /order/);
});

test("a stream ends after a minute, so that the app checks its reader again", async (context) => {
  const chat = newChat();
  await chat.append(ANSWER);
  const response = await follow(chat, new Request("http://page/live?cursor=0"));
  context.mock.timers.enable({ apis: ["Date"], now: Date.now() + 61_000 });
  await chat.append(QUESTION);
  assert.doesNotMatch(await response.text(), /order/);
});
