// The AI SDK's `useChat` with the routes of the documentation, and models on loopback.

import { render, until } from "./browser.mjs";
import assert from "node:assert/strict";
import { test } from "node:test";

import { useChat } from "@ai-sdk/react";
import {
  DefaultChatTransport,
  isStepCount,
  lastAssistantMessageIsCompleteWithApprovalResponses,
  streamText,
  tool,
} from "ai";
import { MockLanguageModelV4 } from "ai/test";
import { load, respond, resume, stop } from "contextstore-client/ai-sdk";
import { z } from "zod";

import { mockModel } from "./models.mjs";
import { newChat, store } from "./support.mjs";

/** @param {any} value */
const plain = (value) => JSON.parse(JSON.stringify(value));
/** @param {any} message */
const joinText = ({ parts }) => parts.map((/** @type {any} */ part) => part.text ?? "").join("");

/**
 * A page with `useChat`, whose requests go to the two routes.
 *
 * @param {string} id
 * @param {any} model
 * @param {any} [options]
 */
async function open(id, model, options) {
  const paid = { count: 0 };
  const tools = {
    refund: tool({ inputSchema: z.object({}), execute: async () => `Paid ${++paid.count}.` }),
    place: tool({ inputSchema: z.object({}) }),
  };
  const toolApproval = /** @type {const} */ ({ refund: "user-approval" });
  const stopWhen = isStepCount(3);
  const { messages } = await store.context(id).page({ format: "ai-sdk" });
  let isLoaded = false;
  const transport = new DefaultChatTransport({
    async fetch(url, init) {
      if (init?.method !== "POST") {
        const response = await resume(store.context(`${url}`.split("/").at(-2) ?? ""));
        isLoaded = true;
        return response;
      }
      const body = JSON.parse(`${init.body}`);
      return respond(store.context(body.id), body, (window) =>
        streamText({ model, tools, toolApproval, stopWhen, ...window }),
      );
    },
  });
  const page = render(() => useChat({ id, messages, transport, resume: true, ...options }));
  await until(() => isLoaded);
  return Object.assign(page, { paid });
}

/** @param {{ id: string }} chat */
async function stored({ id }) {
  return (await store.context(id).page({ format: "ai-sdk" })).messages;
}

/** A promise, and what resolves it. */
function gate() {
  let open = () => {};
  const opened = new Promise((resolve) => (open = () => resolve(undefined)));
  return { opened: /** @type {Promise<any>} */ (opened), open };
}

test("a reload in the middle of an answer shows the rest of it", async () => {
  const chat = newChat();
  const { opened, open: goOn } = gate();
  const first = await open(chat.id, mockModel(["It is on its way to you."], opened));
  first.current.sendMessage({ text: "Where is it?" });
  await until(async () => (await stored(chat)).length === 2);
  first.close();

  const second = await open(chat.id, undefined);
  await until(() => second.current.status === "streaming");
  assert.notEqual(joinText(second.current.messages[1]), "It is on its way to you.");
  goOn();
  await until(() => second.current.status === "ready");
  assert.deepEqual(second.current.messages.map(joinText), [
    "Where is it?",
    "It is on its way to you.",
  ]);
  assert.deepEqual(plain(second.current.messages[1]), (await load(chat))[1]);

  second.close();
});

test("a page that was made just before the end gets all of the answer", async () => {
  const chat = newChat();
  assert.equal((await resume(chat)).status, 204);
  const answer = { id: "a", role: "assistant", parts: [{ type: "step-start" }] };
  await chat.append({ role: "user", content: "Where is it?" });
  assert.equal((await resume(chat)).status, 204);
  await chat.append({ ...answer, parts: [...answer.parts, { type: "text", text: "Here." }] });
  assert.match(await (await resume(chat)).text(), /Here\..*finish/s);
});

test("an answer is stored before its response begins", async () => {
  const chat = newChat();
  const parts = [{ type: /** @type {const} */ ("text"), text: "Where is it?" }];
  const messages = [{ id: "q1", role: /** @type {const} */ ("user"), parts }];
  const response = await respond(chat, { messages }, (window) =>
    streamText({ model: mockModel(["Here."]), ...window }),
  );
  assert.equal((await chat.page({ limit: 1 })).messages[0].role, "assistant");
  await response.text();
});

test("an answer goes on behind the next question, for all pages", async () => {
  const chat = newChat();
  const { opened, open: goOn } = gate();
  const first = await open(chat.id, mockModel(["It is on its way to you."], opened));
  first.current.sendMessage({ text: "Where is it?" });
  await until(async () => /^It/.test(joinText((await stored(chat))[1] ?? { parts: [] })));
  const second = await open(chat.id, mockModel(["It is paid."]));
  await until(() => second.current.status === "streaming");
  second.current.sendMessage({ text: "And the bill?" });
  await until(async () => (await stored(chat)).length === 3);
  const reloaded = await open(chat.id, undefined);
  await until(() => reloaded.current.status === "streaming");

  goOn();

  const texts = ["Where is it?", "It is on its way to you.", "And the bill?", "It is paid."];
  for (const page of [first, second, reloaded]) {
    await until(() => joinText(page.current.messages[1]) === texts[1]);
    if (page === second) await until(() => `${page.current.messages.map(joinText)}` === `${texts}`);
    page.close();
  }
  await until(async () => (await chat.info()).turn?.state === "completed"); // Pages are ahead of it.
  assert.deepEqual((await chat.window("ai-sdk")).messages.map(joinText), texts);
});

test("a button stops the answer and its model, for all pages", async () => {
  const chat = newChat();
  const model = mockModel(["It is on its way to you."], new Promise(() => {}));
  const pages = [await open(chat.id, model)];
  pages[0].current.sendMessage({ text: "Where is it?" });
  await until(async () => /^It/.test(joinText((await stored(chat))[1] ?? { parts: [] })));
  pages.push(await open(chat.id, undefined));
  await until(() => pages[1].current.status === "streaming");

  assert.equal((await stop(chat)).status, 204);

  await until(() => pages.every((page) => page.current.status === "ready"));
  assert(model.doStreamCalls[0].abortSignal?.aborted);
  const answer = (await stored(chat))[1];
  assert.match(joinText(answer), /^It is(?!.*you)/);
  assert.equal(answer.metadata.ending, "stopped");
  assert.equal((await stop(chat)).status, 204, "there is nothing to stop");
  for (const page of pages) page.close();
});

test("a stopped answer gains no words that no page has shown", async () => {
  const chat = newChat();
  const parts = [{ type: /** @type {const} */ ("text"), text: "Count." }];
  const messages = [{ id: "q1", role: /** @type {const} */ ("user"), parts }];
  let written;
  /** @type {any} */
  let model;
  const chunks = new ReadableStream({ start: (each) => void (model = each) });
  const waitUntil = (/** @type {any} */ each) => (written = each);
  const response = await respond(chat, { messages }, () => chunks, { waitUntil });
  await response.body?.cancel();
  model.enqueue({ type: "text-start", id: "t" });
  model.enqueue({ type: "text-delta", id: "t", delta: "One" });
  await until(async () => joinText((await stored(chat))[1]) === "One");

  await stop(chat);
  model.enqueue({ type: "text-delta", id: "t", delta: ", two" });
  await written;

  const answer = (await stored(chat))[1];
  assert.deepEqual([joinText(answer), answer.metadata.ending], ["One", "stopped"]);
  assert.notEqual(answer.parts.at(-1).state, "streaming");
});

test("a chat that is purged during an answer stays purged, and its model stops", async () => {
  for (const settings of [{}, { metadata: { user: "ada" } }]) {
    const chat = newChat(settings);
    const model = mockModel(["It is on its way to you."], new Promise(() => {}));
    const parts = [{ type: /** @type {const} */ ("text"), text: "Where is it?" }];
    const response = await respond(chat, { message: { id: "q1", role: "user", parts } }, (window) =>
      streamText({ model, ...window }),
    );
    await until(async () => /^It/.test(joinText((await stored(chat))[1] ?? { parts: [] })));

    await chat.delete({ purge: true });
    await response.text();

    await assert.rejects(chat.info(), { name: "NotFound" });
    assert(model.doStreamCalls[0].abortSignal?.aborted);
  }
});

test("a page may send its last message alone, and get metadata", async () => {
  const chat = newChat();
  const parts = [{ type: /** @type {const} */ ("text"), text: "Where is it?" }];
  const message = { id: "q1", role: /** @type {const} */ ("user"), parts };
  const response = await respond(
    chat,
    { message },
    (window) => streamText({ model: mockModel(["Here."]), ...window }),
    { messageMetadata: () => ({ mood: "good" }) },
  );
  assert.match(await response.text(), /"messageMetadata":{"mood":"good"}/);
  const metadata = { mood: "good", turn: "q1", ending: "completed" };
  assert.deepEqual((await stored(chat))[1].metadata, metadata);
  const nothing = /** @type {any} */ ({});
  assert.equal((await respond(chat, nothing, nothing)).status, 400);
});

test("an answer can be resumed before its first word, and after none", async () => {
  const chat = newChat();
  const { opened, open: goOn } = gate();
  const model = new MockLanguageModelV4({
    async doStream() {
      await opened;
      throw new Error("The model is down.");
    },
  });
  const first = await open(chat.id, model, { onError: () => {} });
  first.current.sendMessage({ text: "Where is it?" });
  await until(async () => (await chat.page()).last_seq === 2);
  const second = await open(chat.id, undefined);
  await until(() => second.current.status !== "ready");
  goOn();
  await until(() => first.current.status === "error" && second.current.status === "error");
  assert.equal((await stored(chat)).map(joinText).join(""), "Where is it?");
  first.close();
  second.close();
});

test("the answer continues after an approval, and after a denial", async () => {
  for (const approved of [true, false]) {
    const chat = newChat();
    const sendAutomaticallyWhen = lastAssistantMessageIsCompleteWithApprovalResponses;
    const model = mockModel([{ toolName: "refund" }, "As you like."]);
    const page = await open(chat.id, model, { sendAutomaticallyWhen });
    page.current.sendMessage({ text: "A refund, please." });
    const asked = () => page.current.messages[1]?.parts.find((part) => "approval" in part);
    const part = /** @type {any} */ (await until(asked));
    await until(() => page.current.status === "ready");

    const reloaded = await open(chat.id, model, { sendAutomaticallyWhen });
    await until(() => reloaded.current.status === "ready");
    reloaded.current.addToolApprovalResponse({ id: part.approval.id, approved });
    await until(async () => joinText((await load(chat))[1]) === "As you like.");
    assert.equal((await load(chat)).length, 2);
    assert.equal(reloaded.paid.count, approved ? 1 : 0);
    page.close();
    reloaded.close();
  }
});

test("the answer continues after a tool in the browser", async () => {
  const chat = newChat();
  const page = await open(chat.id, mockModel([{ toolName: "place" }, "Then it rains."]), {
    sendAutomaticallyWhen: (/** @type {any} */ { messages }) =>
      messages.at(-1).parts.at(-1).state === "output-available",
  });
  page.current.sendMessage({ text: "How is the weather?" });
  const called = () => page.current.messages[1]?.parts.find((part) => "toolCallId" in part);
  const { toolCallId } = /** @type {any} */ (await until(called));
  await until(() => page.current.status === "ready");
  page.current.addToolOutput({ tool: "place", toolCallId, output: "Bergen" });
  await until(async () => joinText((await load(chat))[1]) === "Then it rains.");
  assert.equal((await load(chat)).length, 2);
  page.close();
});

test("the model does not see the answer that it gives again", async () => {
  const chat = newChat();
  const model = mockModel(["One.", "Two."]);
  const page = await open(chat.id, model);
  page.current.sendMessage({ text: "Count." });
  await until(() => page.current.status === "ready" && page.current.messages.length === 2);
  await page.current.regenerate();
  assert.deepEqual(page.current.messages.map(joinText), ["Count.", "Two."]);
  assert.equal(model.doStreamCalls[1]?.prompt.length, 1);
  assert.deepEqual((await stored(chat)).map(joinText), ["Count.", "Two."]);
  page.close();
});

test("another answer can be asked for while one is written, or waits", async () => {
  const { opened, open: goOn } = gate();
  for (const answer of ["It is on its way to you.", { toolName: "refund" }]) {
    const chat = newChat();
    const page = await open(
      chat.id,
      mockModel([answer], typeof answer === "string" ? opened : undefined),
    );
    page.current.sendMessage({ text: "Where is it?" });
    await until(async () => (await stored(chat)).length === 2);
    page.close();

    const other = await open(chat.id, mockModel(["Here."]));
    const question = (await stored(chat))[0];
    other.current.setMessages([question]);
    await other.current.regenerate();
    goOn();
    await until(async () => joinText((await stored(chat))[1] ?? { parts: [] }) === "Here.");
    const { messages } = await chat.window("ai-sdk");
    assert.deepEqual(messages.map(joinText), ["Where is it?", "Here."]);
    other.close();
  }
});
