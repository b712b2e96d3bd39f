// @ts-nocheck
// An answer that the limit on steps cuts says so, and its user can go on.

import assert from "node:assert/strict";
import { test } from "node:test";

import * as ai from "ai";
import { load, respond, resume } from "contextstore-client/ai-sdk";

import { mockModel } from "./models.mjs";
import { outline, Page } from "./pages.mjs";
import { newChat } from "./support.mjs";

const inputSchema = ai.jsonSchema({ type: "object" });
const TRACK = { toolName: "track" };
const TRACKED = ["track: 1", "track: 2", "track: 3"];

function createApp(answers, { stopWhen = ai.isStepCount(2), page, isOwnStream, ...options } = {}) {
  const app = { chat: newChat(), model: mockModel(answers), runs: 0, endings: [] };
  const tools = {
    track: { inputSchema, execute: async () => ++app.runs },
    submit: { inputSchema, execute: () => Promise.reject(new Error("It is incomplete.")) },
  };
  const onAnswer = ({ ending }) => app.endings.push(ending);
  function ask(input) {
    const result = ai.streamText({ model: app.model, stopWhen, ...input });
    return isOwnStream ? ai.toUIMessageStream(result) : result;
  }
  app.route = (body) =>
    body ? respond(app.chat, body, ask, { tools, onAnswer, ...options }) : resume(app.chat);
  app.page = new Page(app.route, page);
  return app;
}

/** The ending in the store, on the page that has asked, and on one that follows. */
async function endingsOf({ chat, page, route }) {
  const follower = new Page(route);
  await follower.resumeStream();
  const shown = [page.lastMessage, follower.lastMessage, (await load(chat)).at(-1)];
  const endings = shown.map(({ metadata }) => metadata?.ending ?? "completed");
  return [...new Set([(await chat.info()).turn.state, ...endings])];
}

for (const isOwnStream of [false, true]) {
  test(`regenerate goes on after the limit (the app's own stream: ${isOwnStream})`, async () => {
    const app = createApp([TRACK, TRACK, TRACK, "Done."], { isOwnStream });
    await app.page.sendMessage({ text: "Where?" });
    assert.deepEqual([await endingsOf(app), app.page.status], [["step_limit"], "ready"]);

    await app.page.regenerate();

    for (const shown of [app.page.lastMessage, (await load(app.chat)).at(-1)]) {
      assert.deepEqual(outline(shown), [...TRACKED, "Done."]);
    }
    const roles = app.model.doStreamCalls[2].prompt.map(({ role }) => role);
    assert.deepEqual(roles, ["user", "assistant", "tool", "assistant", "tool"]);
    assert.deepEqual(await endingsOf(app), ["completed"]);
    assert.deepEqual(app.endings, ["step_limit", "completed"]);
  });
}

test("with its id, an answer that was cut is written again", async () => {
  const app = createApp([TRACK, TRACK, "Done."]);
  await app.page.sendMessage({ text: "Where?" });

  await app.page.regenerate({ messageId: app.page.lastMessage.id });

  assert.deepEqual(outline((await load(app.chat)).at(-1)), ["Done."]);
});

test("a page that goes on by itself ends with a completed answer", async () => {
  const page = { sendAutomaticallyWhen: ai.lastAssistantMessageIsCompleteWithToolCalls };
  const app = createApp([TRACK, TRACK, TRACK, "Done."], { stopWhen: ai.isStepCount(1), page });

  await app.page.sendMessage({ text: "Where?" });

  assert.deepEqual(outline(app.page.lastMessage), [...TRACKED, "Done."]);
  assert.deepEqual(await endingsOf(app), ["completed"]);
});

test("the result of a final tool completes the answer", async () => {
  const app = createApp([TRACK], { stopWhen: ai.hasToolCall("track"), finalTools: ["track"] });
  await app.page.sendMessage({ text: "Where?" });
  assert.deepEqual([await endingsOf(app), app.endings], [["completed"], ["completed"]]);
});

test("a final tool that has failed does not complete the answer", async () => {
  const options = { stopWhen: ai.hasToolCall("submit"), finalTools: ["submit"], onError: String };
  const app = createApp([{ toolName: "submit" }], options);
  await app.page.sendMessage({ text: "Where?" });
  assert.deepEqual(await endingsOf(app), ["step_limit"]);
});

test("the result of another tool than the final one does not complete the answer", async () => {
  const app = createApp([TRACK, TRACK], { finalTools: ["submit"] });
  await app.page.sendMessage({ text: "Where?" });
  assert.deepEqual(await endingsOf(app), ["step_limit"]);
});

test("a model that has read the results, and says nothing, was not cut", async () => {
  const app = createApp([TRACK, ""]);
  await app.page.sendMessage({ text: "Where?" });
  assert.notEqual((await app.chat.info()).turn.state, "step_limit");
});

test("a framework that ends at a tool on purpose completes its answer", async () => {
  const chat = newChat();
  const chunks = [
    { type: "tool-input-available", toolCallId: "a", toolName: "track", input: {} },
    { type: "tool-output-available", toolCallId: "a", output: "In Oslo." },
    { type: "finish", finishReason: "stop" },
  ];
  const page = new Page((body) => respond(chat, body, () => ReadableStream.from(chunks)));

  await page.sendMessage({ text: "Where?" });

  assert.equal((await chat.info()).turn.state, "completed");
});
