// Two tabs with `useLiveChat`, which talk only to the app's routes.

import { render, until } from "./browser.mjs";
import assert from "node:assert/strict";
import { test } from "node:test";

import { useChat } from "@ai-sdk/react";
import { DefaultChatTransport, jsonSchema, streamText } from "ai";
import { MockLanguageModelV4 } from "ai/test";
import { follow, openChat, respond, resume, stop } from "contextstore-client/ai-sdk";
import { callState } from "contextstore-client/browser";
import { useLiveChat } from "contextstore-client/react";

import { mockModel } from "./models.mjs";
import { ANSWER, newChat, QUESTION, store } from "./support.mjs";

const inputSchema = jsonSchema({ type: "object" });
const tools = {
  pay: { inputSchema, needsApproval: true, execute: async () => "Paid." },
  place: { inputSchema },
  track: { inputSchema, execute: async () => "In Oslo." },
};

/**
 * @param {import("node:test").TestContext} context
 * @param {any} chat
 * @param {any} [model]
 * @param {string[]} [formTools]
 */
async function openTab(context, chat, model, status = 200, formTools = []) {
  /** `cut` breaks the response to the newest question off. Requests wait for `delay`. */
  const network = { isDown: false, cut: () => {}, delay: Promise.resolve(), limits: [] };
  /** @type {typeof globalThis.fetch} */
  const fetch = async (url, init) => {
    const request = new Request(`http://page${url}`, init);
    await network.delay;
    if (network.isDown) throw new TypeError("Failed to fetch");
    if (request.method === "GET" && status !== 200) return new Response(null, { status });
    if (request.method === "GET") return follow(chat, request, { limit: 4 });
    if (request.method === "DELETE") return stop(chat);
    const ask = (/** @type {any} */ window) => streamText({ model, onError() {}, ...window });
    const response = await respond(chat, await request.json(), ask, {
      tools,
      limits: network.limits,
    });
    const wire = new TransformStream({
      start: (each) => void (network.cut = () => each.error(new TypeError("network error"))),
    });
    return new Response(response.body?.pipeThrough(wire), response);
  };
  const transport = new DefaultChatTransport({ fetch });
  const statuses = new Set();
  const tab = render(
    () => useLiveChat(useChat({ transport }), "/live", { fetch, formTools }),
    ({ status }) => void statuses.add(status),
  );
  context.after(tab.close);
  await until(() => tab.current);
  const texts = () =>
    tab.current.messages.map((/** @type {any} */ { parts }) => parts.at(-1)?.text);
  const shows = (/** @type {string[]} */ expected, status = "ready") =>
    until(() => `${texts()}` === `${expected}` && tab.current.status === status);
  return /** @type {any} */ (Object.assign(tab, { shows, network, statuses }));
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

test("a quick answer stays on the page while the live route lags", async (context) => {
  const [chat, model] = [newChat(), mockModel(["Cold."])];
  /** @type {typeof globalThis.fetch} */
  const fetch = async (url, init) => {
    const request = new Request(`http://page${url}`, init);
    const ask = (/** @type {any} */ window) => streamText({ model, ...window });
    if (request.method === "POST") return respond(chat, await request.json(), ask);
    const response = await follow(chat, request);
    let hasPage = false;
    const wire = new TransformStream({
      transform(bytes, each) {
        if (!hasPage) each.enqueue(bytes); // Later events never arrive.
        hasPage ||= Buffer.from(bytes).includes("event: page");
      },
    });
    return new Response(response.body?.pipeThrough(wire), response);
  };
  await chat.append([QUESTION, ANSWER]);
  const transport = new DefaultChatTransport({ fetch });
  /** @type {number[]} */
  const counts = [];
  const useQuickChat = () => {
    const own = useChat({ transport });
    // React renders no status that has passed before its next render.
    return { ...own, status: own.status === "streaming" ? "submitted" : own.status };
  };
  const tab = render(
    () => useLiveChat(useQuickChat(), "/live", { fetch }),
    ({ messages }) => void counts.push(messages.length),
  );
  context.after(tab.close);
  await until(() => tab.current?.messages.length === 2);

  await tab.current.sendMessage({ text: "Oslo?" });

  await until(() => /** @type {any} */ (tab.current.messages[3]?.metadata)?.stored);
  assert.deepEqual(counts, counts.toSorted());
});

test("each tab knows how full the window is", async (context) => {
  const chat = newChat();
  const tabs = [await openTab(context, chat, mockModel(["Cold."])), await openTab(context, chat)];
  await until(() => !tabs[1].current.isLoading);
  assert.equal(tabs[1].current.window, null);

  await tabs[0].current.sendMessage({ text: "Oslo?" });

  await until(async () => (await chat.info()).turn?.state === "completed");
  const { used_tokens, token_budget } = await chat.info();
  for (const tab of tabs) {
    await until(() => tab.current.window?.used_tokens === used_tokens);
    assert.deepEqual(tab.current.window, { used_tokens, token_budget });
  }
});

test("each tab offers to go on after the limit on steps", async (context) => {
  const [chat, model] = [newChat(), mockModel([{ toolName: "track" }, "Done."])];
  const tabs = [await openTab(context, chat), await openTab(context, chat, model)];
  await tabs[1].current.sendMessage({ text: "Where?" });
  await until(() => tabs.every((tab) => tab.current.canGoOn));

  await tabs[1].current.regenerate();

  for (const tab of tabs) {
    await tab.shows(["Where?", "Done."]);
    assert.match(JSON.stringify(tab.current.messages), /In Oslo/);
    assert.equal(tab.current.canGoOn, false);
  }
});

test("a tab shows the next approval, although its call has an earlier one's id", async (context) => {
  const [chat, pay] = [newChat(), { toolName: "pay", toolCallId: "call_0" }];
  const model = mockModel([pay, pay]);
  const [tab, other] = [await openTab(context, chat, model), await openTab(context, chat)];
  const calls = (/** @type {any} */ { current }) =>
    current.messages[1]?.parts.filter((/** @type {any} */ part) => part.toolCallId) ?? [];
  const states = (/** @type {any} */ page) => calls(page).map((/** @type {any} */ at) => at.state);
  await tab.current.sendMessage({ text: "Pay twice." });
  await until(() => `${states(other)}` === "approval-requested");

  await tab.current.addToolApprovalResponse({ id: calls(tab)[0].approval.id, approved: true });
  await tab.current.sendMessage();
  await chat.patchMessageMetadata(1, { rating: "up" });

  for (const page of [tab, other]) {
    await until(() => page.current.messages[0].metadata?.rating);
    await until(() => `${states(page)}` === "output-available,approval-requested");
  }
});

for (const [formTools, state] of [
  [[], "unknown"],
  [["place"], "waiting"],
]) {
  test(`the call of a page that has gone is ${state}, with formTools [${formTools}]`, async (context) => {
    const chat = newChat();
    const asker = await openTab(context, chat, mockModel([{ toolName: "place" }]));
    await asker.current.sendMessage({ text: "Where am I?" });
    await until(() => asker.current.messages[1]?.metadata?.stored);
    assert.equal((await chat.info()).turn?.state, "paused");

    asker.close();
    window.dispatchEvent(new window.Event("pagehide"));
    const reloaded = await openTab(context, chat, undefined, 200, /** @type {any} */ (formTools));

    const call = () => reloaded.current.messages[1]?.parts.at(-1);
    await until(call);
    await chat.patchMessageMetadata(1, { rating: "up" }); // The page has had its time to stop.
    await until(() => reloaded.current.messages[0].metadata.rating && callState(call()) === state);
  });
}

function newGate() {
  let open = () => {};
  const promise = new Promise((done) => (open = () => done(undefined)));
  return { promise, open };
}

/** A model that speaks, and calls these tools once `gate` has resolved. */
function callingLater(/** @type {Promise<void>} */ gate, /** @type {string[]} */ ...names) {
  const usage = { inputTokens: { total: 1 }, outputTokens: { total: 1 } };
  async function* parts() {
    yield { type: "text-start", id: "1" };
    yield { type: "text-delta", id: "1", delta: "One moment." };
    yield { type: "text-end", id: "1" };
    await gate;
    for (const toolName of names)
      yield { type: "tool-call", toolCallId: toolName, toolName, input: "{}" };
    yield { type: "finish", finishReason: { unified: "tool-calls" }, usage };
  }
  const stream = () => /** @type {any} */ (ReadableStream).from(parts());
  return new MockLanguageModelV4({ doStream: async () => ({ stream: stream() }) });
}

test("a browser's call that is made after the connection broke is ended", async (context) => {
  const [chat, gate] = [newChat(), newGate()];
  const tab = await openTab(context, chat, callingLater(gate.promise, "place"));
  tab.current.sendMessage({ text: "Where am I?" });
  await tab.shows(["Where am I?", "One moment."], "streaming");

  tab.network.cut();
  await until(() => tab.current.messages[1]?.metadata?.stored);
  gate.open();

  await until(async () => (await chat.info()).turn?.state === "stopped");
});

test("another device ends a browser's call that was made when no page was left", async (context) => {
  const [chat, gate] = [newChat(), newGate()];
  const message = { id: "q", role: "user", parts: [{ type: "text", text: "Where am I?" }] };
  const model = callingLater(gate.promise, "place");
  const ask = (/** @type {any} */ window) => streamText({ model, ...window });
  const response = await respond(chat, /** @type {any} */ ({ message }), ask, { tools });
  await response.body?.cancel();
  await until(async () => JSON.stringify(await chat.page()).includes("One moment."));
  gate.open();
  await until(async () => (await chat.info()).turn?.state === "paused");

  await openTab(context, chat);

  await until(async () => (await chat.info()).turn?.state === "stopped");
});

test("a note of the app does not keep a page from retrying a broken answer", async (context) => {
  const chat = newChat();
  const turn = await chat.turn({ id: "q", role: "user", content: "Oslo?" });
  await turn.fail(new Error("Down.")).catch(() => {});
  await chat.append({ role: "assistant", content: "We are back." });
  const tab = await openTab(context, chat, mockModel(["Cold."]));
  await until(() => tab.current.messages.length === 3);

  await tab.current.regenerate();

  await tab.shows(["Oslo?", "Cold.", "We are back."]);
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
  // The erased edit stays as an empty message, so that its other version can be reached.
  for (const tab of tabs) await tab.shows(["", "Warm."]);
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

test("older messages come while the page's own answer streams, and stay", async (context) => {
  const [chat, messages] = [newChat(), Array(3).fill([QUESTION, ANSWER]).flat()];
  await chat.append(messages);
  const texts = messages.map(({ content }) => content);
  const tab = await openTab(context, chat, mockModel(["1 2 3 4 5"], new Promise(() => {})));
  await tab.shows(texts.slice(2));
  tab.current.sendMessage({ text: "Count." });
  await tab.shows([...texts.slice(2), "Count.", "1 2"], "streaming");

  await tab.current.loadOlder();

  await tab.shows([...texts, "Count.", "1 2"], "streaming");
  await tab.current.stop();
  await until(() => tab.current.messages.at(-1).metadata?.stored);
  await tab.shows([...texts, "Count.", "1 2"]);
});

test("a question that was not sent stays, until it is sent or discarded", async (context) => {
  const chat = newChat();
  const tab = await openTab(context, chat, mockModel(["For how many?", "Booked."]));
  tab.network.isDown = true;
  await tab.current.sendMessage({ text: "A table for six" });
  await tab.current.sendMessage({ text: "Hello?" });
  tab.network.isDown = false;

  await tab.current.sendMessage({ text: "at eight" });

  await until(() => tab.current.messages.at(-1).metadata?.stored);
  await tab.shows(["A table for six", "Hello?", "at eight", "For how many?"]);
  const [six, hello] = tab.current.unsent;
  await tab.current.regenerate({ messageId: six.id });
  await tab.shows(["at eight", "For how many?", "A table for six", "Booked.", "Hello?"]);
  await until(() => tab.current.unsent.length === 1);
  tab.current.discard(hello.id);
  await tab.shows(["at eight", "For how many?", "A table for six", "Booked."]);
  assert.deepEqual(tab.current.unsent, []);
});

test("a question above a limit stays, and the reason is the error", async (context) => {
  const tab = await openTab(context, newChat(), mockModel(["Booked."]));
  tab.network.limits = [{ answers: 0, per: "day" }];

  await tab.current.sendMessage({ text: "A table for six" });

  await until(() => tab.current.unsent.length === 1);
  await tab.shows(["A table for six"], "error");
  assert.equal(tab.current.error.message, "You have reached your limit of 0 answers.");
  tab.network.limits = [];
  await tab.current.regenerate();
  await tab.shows(["A table for six", "Booked."]);
});

test("a question whose check is late is unsent, and does not leave later", async (context) => {
  let respond = () => {};
  const chat = newChat();
  const tab = await openTab(context, chat, mockModel(["Booked."]));
  tab.network.delay = new Promise((done) => (respond = () => done(undefined)));

  const sent = tab.current.sendMessage({ text: "Discarded" });
  await tab.shows([], "submitted");
  await sent;
  await until(() => tab.current.unsent.length);
  await tab.shows(["Discarded"]);
  assert.equal(tab.current.unsentReason, "There is no connection.");
  tab.current.discard(tab.current.unsent[0].id);
  respond();

  await tab.current.sendMessage({ text: "A table" });
  await until(() => tab.current.messages.at(-1).metadata?.stored);
  await tab.shows(["A table", "Booked."]);
});

test("an edit that was not sent stays for a retry", async (context) => {
  const chat = newChat();
  const tab = await openTab(context, chat, mockModel(["Cold.", "Warm."]));
  await tab.current.sendMessage({ text: "Oslo?" });
  await until(() => tab.current.messages[0]?.metadata?.stored);
  tab.network.isDown = true;
  await tab.current.sendMessage({ text: "Rome?", messageId: tab.current.messages[0].id });
  tab.network.isDown = false;
  await chat.patchMessageMetadata(2, { rating: "up" });
  await until(() => tab.current.unsent.length && !tab.current.isOffline);
  await tab.shows(["Rome?"], "error");

  await tab.current.regenerate();

  await tab.shows(["Rome?", "Warm."]);
  await until(() => !tab.current.unsent.length);
});

test("after a cut stream the answer goes on, and no error shows", async (context) => {
  let goOn = () => {};
  const model = mockModel(["1 2 3 4 5"], new Promise((done) => (goOn = done)));
  const tab = await openTab(context, newChat(), model);
  const sent = tab.current.sendMessage({ text: "Count." });
  await tab.shows(["Count.", "1 2"], "streaming");

  tab.network.cut();
  await sent;
  goOn();

  await tab.shows(["Count.", "1 2 3 4 5"]);
  assert.deepEqual([tab.current.error, tab.statuses.has("error")], [undefined, false]);
});

test("no error shows if a cut answer ends before the page has connected again", async (context) => {
  let goOn = () => {};
  let reconnect = () => {};
  const chat = newChat();
  const model = mockModel(["1 2 3 4 5"], new Promise((done) => (goOn = done)));
  const tab = await openTab(context, chat, model);
  const sent = tab.current.sendMessage({ text: "Count." });
  await tab.shows(["Count.", "1 2"], "streaming");

  tab.network.delay = new Promise((done) => (reconnect = () => done(undefined)));
  tab.network.cut();
  await sent;
  goOn();
  await (await resume(chat)).text();
  reconnect();

  await tab.shows(["Count.", "1 2 3 4 5"]);
  assert.deepEqual([tab.current.error, tab.statuses.has("error")], [undefined, false]);
});

test("the error of an answer that has failed stays", async (context) => {
  const model = mockModel([]);
  model.doStream = () => Promise.reject(new Error("The model is down."));
  const tab = await openTab(context, newChat(), model);
  await tab.current.sendMessage({ text: "Count." });
  await until(() => tab.current.messages[1]?.metadata?.stored);
  await tab.shows(["Count.", ""], "error");
});

test("a tab waits for the first question, and its reader is then checked again", async () => {
  const { id } = newChat();
  const get = async (/** @type {string} */ user, query = "") => {
    const chat = await openChat(store, id, user, "follow");
    return chat && follow(chat, new Request(`http://page/live${query}`));
  };
  const early = await openChat(store, id, "eve", "follow");
  const waiting = await get("eve");

  await (await openChat(store, id, "ada", "create"))?.append(QUESTION);

  assert.match(`${await waiting?.text()}`, /^(?!.*order).*event: page/s);
  assert.deepEqual((await early?.page())?.messages, []);
  assert.equal(await get("eve"), undefined);
  assert.match(`${await (await get("ada", "?before="))?.text()}`, /order/);
});

test("a file comes as a link to the route, which serves it", async (context) => {
  const chat = newChat();
  const url = `data:application/zip;base64,${btoa("a".repeat(100_000))}`;
  const file = { type: "file", mediaType: "application/zip", url };
  await chat.append({ id: "q", role: "user", parts: [file] });
  const tab = await openTab(context, chat);
  const link = await until(() => tab.current.messages[0]?.parts[0].url);
  assert.match(link, /^\/live\?file=[0-9a-f]{64}$/);
  const get = (/** @type {string} */ path) => follow(chat, new Request(`http://page${path}`));
  assert.equal((await (await get(link)).text()).length, 100_000);
  assert.equal((await get("/live?file=..")).status, 404);
});

test("a browser that has a file only revalidates it, until it is erased", async () => {
  const chat = newChat();
  const url = `data:image/png;base64,${btoa("a".repeat(100_000))}`;
  const file = { type: "file", mediaType: "image/png", url };
  await chat.append({ id: "q", role: "user", parts: [file] });
  const get = (/** @type {string} */ path, headers = {}) =>
    follow(chat, new Request(`http://page${path}`, { headers }));
  const link = (await (await get("/live?before=")).json()).messages[0].parts[0].url;
  const etag = (await get(link)).headers.get("ETag");

  const again = await get(link, { "If-None-Match": etag });

  assert.equal(again.status, 304);
  assert.equal(again.headers.get("ETag"), etag);
  assert.equal(again.headers.get("Cache-Control"), "private, no-cache");
  assert.equal((await get(link, { "If-None-Match": '"other"' })).status, 200);
  await chat.eraseMessage(1);
  assert.equal((await get(link, { "If-None-Match": etag })).status, 404);
});
