// A `LivePage` without React, which talks only to the app's routes.

import { until } from "./browser.mjs";
import assert from "node:assert/strict";
import { test } from "node:test";

import { follow, openChat } from "contextstore-client/ai-sdk";
import { LivePage, typedChats } from "contextstore-client/browser";

import { newChat, QUESTION, store } from "./support.mjs";

/** @param {string} id */
function pageOf(id, session = { user: "ada" }) {
  /** @type {typeof globalThis.fetch} */
  const fetch = async (url, init) => {
    const chat = await openChat(store, id, session.user, "follow");
    assert(chat);
    return follow(chat, new Request(`http://page${url}`, init));
  };
  return new LivePage(`/chats/${id}`, { fetch });
}

for (const [early, expected] of [
  ["and Rome?", "Oslo and Rome?"],
  ["", "Oslo"],
  ["Oslo!", "Oslo!"],
]) {
  test(`a stored draft outlives "${early}", which is typed before it is loaded`, async (context) => {
    const { id } = newChat();
    const [first, reloaded] = [pageOf(id), pageOf(id)];
    const close = first.connect();
    await until(() => first.state.isCurrent);
    first.setDraft("Oslo");
    close();

    reloaded.setDraft(early);
    context.after(reloaded.connect());

    await until(() => reloaded.state.isCurrent);
    assert.equal(reloaded.state.drafts[""], expected);
  });
}

test("what the next user types into a page does not replace its user's draft", async (context) => {
  const [{ id }, session] = [newChat(), { user: "ada" }];
  const page = pageOf(id, session);
  context.after(page.connect());
  await until(() => page.state.isCurrent);
  page.setDraft("Ada's");
  session.user = "bob";
  window.dispatchEvent(new window.Event("focus"));
  await until(() => page.state.access === "other-user");

  page.setDraft("Bob's");
  await page.send("Bob's");

  session.user = "ada";
  window.dispatchEvent(new window.Event("focus"));
  await until(() => page.state.access === "open");
  assert.deepEqual([page.state.drafts, page.state.pending], [{ "": "Ada's" }, []]);
});

test("a draft goes with its chat, which is deleted while no page is open", async (context) => {
  const { id } = newChat();
  const [first, later] = [pageOf(id), pageOf(id)];
  const close = first.connect();
  await until(() => first.state.isCurrent);
  first.setDraft("A secret");
  assert.equal(typedChats("ada").get(`/chats/${id}`), "A secret");
  const chat = await openChat(store, id, "ada", "create");
  await chat?.append(QUESTION);
  await until(() => first.state.messages.length);
  close();

  await chat?.delete({ purge: true });

  assert.equal(typedChats("ada").has(`/chats/${id}`), false);
  context.after(later.connect());
  await until(() => later.state.access === "deleted");
  assert.doesNotMatch(JSON.stringify({ ...window.localStorage }), /A secret/);
});

test("a page knows how full the window is", async (context) => {
  const { id } = newChat();
  const [chat, page] = [await openChat(store, id, "ada", "create", { budget: 500 }), pageOf(id)];
  assert(chat);
  context.after(page.connect());
  await until(() => page.state.isCurrent);

  await chat.append(QUESTION);

  const { used_tokens } = await chat.info();
  await until(() => page.state.chat.window?.used_tokens === used_tokens);
  assert.deepEqual(page.state.chat.window, { used_tokens, token_budget: 500 });
});
