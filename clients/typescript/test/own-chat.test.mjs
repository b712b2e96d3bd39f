// An action belongs to the chat in which it began, and no page draws what is known to be erased.

import { render, until } from "./browser.mjs";
import assert from "node:assert/strict";
import { test } from "node:test";

import { useChat } from "@ai-sdk/react";
import { DefaultChatTransport, jsonSchema, streamText } from "ai";
import { follow, load, loadPage, openChat, respond, stop } from "contextstore-client/ai-sdk";
import { callState, LivePage, typedChats, unsentTexts } from "contextstore-client/browser";
import { useLiveChat } from "contextstore-client/react";

import { mockModel } from "./models.mjs";
import { newChat, store } from "./support.mjs";

const inputSchema = jsonSchema({ type: "object" });
const tools = {
  pay: { inputSchema, needsApproval: true, execute: async () => "Paid." },
  place: { inputSchema },
};

/** An app with one route for each chat. A request whose method or query is `held` waits. */
function newApp(/** @type {any} */ model = mockModel(["One.", "Two."]), user = newChat().id) {
  let release = () => {};
  const gate = new Promise((done) => (release = () => done(undefined)));
  const app = {
    user,
    held: "",
    release,
    isDown: false,
    /** @type {any[]} */ limits: [],
    /** @type {string[]} */ requests: [],
    async fetch(/** @type {any} */ url, /** @type {RequestInit} */ init = {}) {
      const request = new Request(`http://page${url}`, init);
      const id = new URL(request.url).pathname.slice(1);
      const kind = `${url}`.includes("?check") ? "check" : request.method;
      app.requests.push(`${kind} ${id}`);
      if (kind === app.held) await gate;
      if (app.isDown) throw new TypeError("Failed to fetch");
      const chat = await openChat(store, id, user, kind === "POST" ? "create" : "follow");
      assert(chat);
      if (request.method === "GET") return follow(chat, request);
      if (request.method === "DELETE") return stop(chat);
      const ask = (/** @type {any} */ window) => streamText({ model, onError() {}, ...window });
      return respond(chat, await request.json(), ask, { tools, limits: app.limits });
    },
    /** A chat of this user with these texts, which are questions and answers in turn. */
    async chatWith(/** @type {string[]} */ ...texts) {
      const chat = store.context(newChat().id, { metadata: { user } });
      const roles = ["user", "assistant"];
      await chat.append(texts.map((content, index) => ({ role: roles[index % 2], content })));
      return chat;
    },
  };
  return app;
}

/** One component without a `key`, whose transport has the URL of the open chat. */
async function openTab(
  /** @type {import("node:test").TestContext} */ context,
  /** @type {ReturnType<typeof newApp>} */ { fetch, user },
  /** @type {string} */ id,
  /** @type {any} */ messages = undefined,
) {
  const drawn = new Set();
  const tab = render(
    () => {
      const transport = new DefaultChatTransport({ api: `/${id}`, fetch });
      return useLiveChat(useChat({ id, transport, messages }), `/${id}`, { fetch, user });
    },
    (chat) => void textsOf(chat).forEach((text) => drawn.add(text)),
  );
  context.after(tab.close);
  await until(() => tab.current);
  async function open(/** @type {string} */ next) {
    id = next;
    tab.again();
    await until(() => tab.current.id === next);
  }
  const shows = (/** @type {string[]} */ ...texts) =>
    until(() => `${textsOf(tab.current)}` === `${texts}`);
  return /** @type {any} */ (Object.assign(tab, { open, shows, drawn }));
}

/** @returns {string[]} */
const textsOf = (/** @type {any} */ { messages }) =>
  messages.map((/** @type {any} */ { parts }) => parts.at(-1)?.text);

const writes = (/** @type {{requests: string[]}} */ { requests }) =>
  requests.filter((request) => /^(POST|DELETE)/.test(request));

/** @type {Record<string, (chat: any) => Promise<void>>} */
const ACTIONS = {
  question: (chat) => chat.sendMessage({ text: "Mine" }),
  edit: (chat) => chat.sendMessage({ text: "Mine", messageId: chat.messages[0].id }),
};
for (const [name, act] of Object.entries(ACTIONS)) {
  test(`a ${name} stays in its chat if another is opened during its check`, async (context) => {
    const app = newApp();
    const [first, second] = [await app.chatWith("A?", "A."), await app.chatWith("B?", "B.")];
    const tab = await openTab(context, app, first.id);
    await tab.shows("A?", "A.");
    app.held = "check";

    const acting = act(tab.current);
    await tab.open(second.id);
    app.release();
    await acting;

    await tab.shows("B?", "B.");
    assert.deepEqual([writes(app), tab.current.unsent], [[], []]);
    await tab.open(first.id);
    const [unsent] = await until(() => tab.current.unsent.length && tab.current.unsent);
    await until(() => textsOf(tab.current).includes("A.") && textsOf(tab.current).includes("Mine"));
    await tab.current.regenerate({ messageId: unsent.id });
    assert.deepEqual(writes(app), [`POST ${first.id}`]);
    assert.deepEqual(textsOf({ messages: await load(first) }).slice(-2), ["Mine", "One."]);
  });
}

test("the functions of a chat that was left do not reach the open one", async (context) => {
  const app = newApp(mockModel(["1 2 3 4 5"], new Promise(() => {})));
  const [first, second] = [await app.chatWith("A?", "A."), await app.chatWith("B?", "B.")];
  const tab = await openTab(context, app, first.id);
  await tab.shows("A?", "A.");
  const old = tab.current;
  await tab.open(second.id);
  await tab.shows("B?", "B.");
  tab.current.sendMessage({ text: "Count." });
  await tab.shows("B?", "B.", "Count.", "1 2");

  await old.regenerate();
  await old.sendMessage();
  await old.stop();

  assert.deepEqual(writes(app), [`POST ${second.id}`]);
  await tab.current.stop();
});

test("a stop before the answer has begun does not end the next chat's", async (context) => {
  const app = newApp(mockModel(["1 2 3 4 5"], new Promise(() => {})));
  const [first, second] = [await app.chatWith("A?", "A."), await app.chatWith("B?", "B.")];
  const tab = await openTab(context, app, first.id);
  await tab.shows("A?", "A.");
  app.held = "check";
  tab.current.sendMessage({ text: "Mine" });
  await until(() => tab.current.status === "submitted");
  await tab.current.stop();

  await tab.open(second.id);
  app.release();
  await tab.shows("B?", "B.");
  tab.current.sendMessage({ text: "Count." });

  await tab.shows("B?", "B.", "Count.", "1 2");
  assert.deepEqual(writes(app), [`DELETE ${first.id}`, `POST ${second.id}`]);
  await tab.current.stop();
});

test("a late result or approval is not taken by a call of the open chat", async (context) => {
  const call = (/** @type {string} */ toolName) => ({ toolName, toolCallId: "call_0" });
  for (const toolName of ["place", "pay"]) {
    const app = newApp(mockModel([call(toolName), call(toolName), "Done."]));
    const [first, second] = [newChat(), newChat()];
    const tab = await openTab(context, app, first.id);
    await tab.current.sendMessage({ text: "A?" });
    await until(() => tab.current.messages[1]?.metadata?.stored);
    const old = tab.current;
    await tab.open(second.id);
    await tab.current.sendMessage({ text: "B?" });
    await until(() => tab.current.messages[1]?.metadata?.stored);
    const id = old.messages[1].parts.at(-1).approval?.id;

    if (id) await old.addToolApprovalResponse({ id, approved: true });
    else await old.addToolOutput({ tool: toolName, toolCallId: "call_0", output: "Oslo" });
    await old.sendMessage();

    assert.equal((await second.info()).turn?.state, "paused");
    assert.doesNotMatch(JSON.stringify(await load(second)), /Oslo|Paid/);
  }
});

test("a double click asks for one other answer", async (context) => {
  const app = newApp();
  const chat = await app.chatWith("A?", "A.");
  const tab = await openTab(context, app, chat.id);
  await tab.shows("A?", "A.");
  const { regenerate, messages } = tab.current;

  await Promise.all([1, 2].map(() => regenerate({ messageId: messages[1].id })));

  await tab.shows("A?", "One.");
  assert.equal(writes(app).length, 1);
});

for (const held of ["", "GET"]) {
  test(`a refused regeneration leaves the answer${held && ", without the stream"}`, async (context) => {
    const app = Object.assign(newApp(), { held, limits: [{ answers: 0, per: "day" }] });
    const chat = await app.chatWith("A?", "A.", "B?", "B.");
    const tab = await openTab(context, app, chat.id, await load(chat));
    await until(() => held || !tab.current.isLoading);

    await tab.current.regenerate({ messageId: tab.current.messages[1].id });

    await until(() => tab.current.error);
    await tab.shows("A?", "A.", "B?", "B.");
    assert.match(tab.current.error.message, /limit of 0 answers/);
    app.release();
  });
}

test("the reason of a refusal outlasts a reload", async (context) => {
  const app = Object.assign(newApp(), { limits: [{ answers: 0, per: "day" }] });
  const { id } = await app.chatWith("A?", "A.");
  const tab = await openTab(context, app, id);
  await tab.current.sendMessage({ text: "B?" });
  await until(() => tab.current.unsent.length);
  tab.close();

  const reloaded = await openTab(context, app, id);

  await until(() => reloaded.current.unsent.length);
  assert.equal(reloaded.current.unsentReason, "You have reached your limit of 0 answers.");
});

test("the messages from the server are not drawn again after Back", async (context) => {
  const app = newApp();
  const chat = await app.chatWith("Secret", "A.");
  const [messages, first] = [await load(chat), await loadPage(chat)];
  const [tab, page] = [await openTab(context, app, chat.id, messages), pageOf(app, chat, first)];
  assert.deepEqual(textsOf(page.state), ["Secret", "A."]);
  await until(() => tab.drawn.has("Secret") && app.requests.length);
  page.connect()();
  tab.close();
  await chat.eraseMessage(1);
  app.held = "GET";

  const back = await openTab(context, app, chat.id, messages);

  assert.deepEqual(pageOf(app, chat, first).state.messages, []);
  app.release();
  await back.shows("A.");
  assert(!back.drawn.has("Secret"));
});

function pageOf(
  /** @type {ReturnType<typeof newApp>} */ { fetch, user },
  /** @type {{id: string}} */ { id },
  /** @type {any} */ first = undefined,
) {
  return new LivePage(`/${id}`, { fetch, user, first });
}

test("pages without a connection drop what another has seen erased", async (context) => {
  const app = newApp();
  const away = Object.assign(newApp(undefined, app.user), { isDown: true });
  const chat = await app.chatWith("Secret", "A.");
  const [online, offline] = [pageOf(app, chat), pageOf(away, chat, await loadPage(chat))];
  const tab = await openTab(context, away, chat.id, await load(chat));
  for (const page of [online, offline]) context.after(page.connect());
  await until(() => online.state.isCurrent);
  online.setDraft("Secret, edited", online.state.messages[0].id);

  await chat.eraseMessage(1);

  await tab.shows("A.");
  assert.deepEqual(textsOf(offline.state), ["A."]);
  assert.doesNotMatch(JSON.stringify([offline.state.chat, { ...window.localStorage }]), /Secret/);
  await chat.delete();
  await tab.shows();
  assert.deepEqual(offline.state.messages, []);
});

test("a page that waits for the Back button has no messages", async (context) => {
  const app = newApp();
  const page = pageOf(app, await app.chatWith("Secret"));
  context.after(page.connect());
  await until(() => page.state.isCurrent);

  window.dispatchEvent(new window.PageTransitionEvent("pagehide", { persisted: true }));

  assert.deepEqual(page.state.messages, []);
  await until(() => page.state.messages.length);
});

const NOTE = /** @type {const} */ ({
  type: "file",
  mediaType: "text/plain",
  filename: "note.txt",
  url: "data:,Hello",
});

test("an edit is open again after a reload, and a file that is lost says so", async (context) => {
  const app = newApp();
  const chat = await app.chatWith("A?", "A.");
  const [page, reloaded] = [pageOf(app, chat), pageOf(app, chat)];
  const close = page.connect();
  const { id } = await until(() => page.state.messages[0]);
  page.setDraft("Edited", id);
  page.setDraftFiles([NOTE], id); // This browser has no IndexedDB.
  close();

  context.after(reloaded.connect());

  await until(() => reloaded.state.editedId === id);
  assert.equal(reloaded.state.drafts[id], "Edited");
  assert.deepEqual(reloaded.state.draftFiles[id], [{ ...NOTE, url: "", status: "lost" }]);
  reloaded.clearDraft(id);
  assert.deepEqual([reloaded.state.editedId, unsentTexts(app.user)], ["", []]);
});

test("an unsent question is named before a sign-out, and can be edited", async (context) => {
  const [app, chat] = [Object.assign(newApp(), { isDown: true }), newChat()];
  const page = pageOf(app, chat);
  context.after(page.connect());
  await page.send([NOTE, { type: "text", text: "Unsent" }]);
  page.setDraft("Later");
  assert.deepEqual(unsentTexts(app.user).sort(), ["Later", "Unsent"]);

  page.takeBack(page.state.pending[0].message.id);

  const { pending, drafts, draftFiles } = page.state;
  assert.deepEqual([pending, drafts[""], draftFiles[""]], [[], "Unsent\n\nLater", [NOTE]]);
  assert.equal(typedChats(app.user).get(`/${chat.id}`), "Unsent\n\nLater");
});

test("only a write whose response is lost is uncertain", async () => {
  const app = Object.assign(newApp(), { isDown: true });
  const page = pageOf(app, newChat(), { messages: [], previous: 5, turn: null, chat: {} });

  await assert.rejects(page.stop(), { isUncertain: true });
  await assert.rejects(page.loadOlder(), { isUncertain: false });
});

test("a history tool that has refused has failed", () => {
  const stateOf = (/** @type {string} */ output) =>
    callState({ state: "output-available", output });
  assert.equal(stateOf("[history: error] This looks like a password."), "failed");
  assert.equal(stateOf("[history: remembered] Its id is 1."), "done");
});
