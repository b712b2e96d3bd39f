// @ts-nocheck
// A tool merges the stream of a sub-agent. The plain AI SDK shows what the parent has to read.

import { until } from "./browser.mjs";
import assert from "node:assert/strict";
import { test } from "node:test";

import * as ai from "ai";
import { MockLanguageModelV4 } from "ai/test";
import { load, respond, resume, stop } from "contextstore-client/ai-sdk";

import { mockModel } from "./models.mjs";
import { outline, Page } from "./pages.mjs";
import { newChat } from "./support.mjs";

const inputSchema = ai.jsonSchema({ type: "object" });
const stopWhen = ai.isStepCount(9);
// Some providers give every call this id, so the parent's and the sub-agent's are the same.
const call = (toolName, toolCallId = "call_0") => ({ toolName, toolCallId });
const ANSWER = ["research: In Oslo.", "search: Found.", "In Oslo.", "It is in Oslo."];

/** The tools of a parent. `research` runs a sub-agent, which has a tool of its own. */
function createTools(writer, { search, answers = [call("search"), "In Oslo."], ...options } = {}) {
  async function execute(_, { abortSignal }) {
    const result = ai.streamText({
      model: options.model ?? mockModel([...answers]),
      prompt: "Find it.",
      tools: { search: { inputSchema, execute: async () => "Found.", ...search } },
      stopWhen,
      abortSignal,
      onError() {},
    });
    writer.merge(ai.toUIMessageStream({ stream: result.stream, ...options.stream }));
    return Promise.resolve(result.text).catch((error) => {
      if (abortSignal?.aborted) throw error;
      return "Nothing.";
    });
  }
  return { research: { inputSchema, execute, needsApproval: options.needsApproval } };
}

function ownStream(model, input, sub) {
  return ai.createUIMessageStream({
    execute({ writer }) {
      const tools = createTools(writer, sub);
      writer.merge(ai.toUIMessageStream(ai.streamText({ model, stopWhen, ...input, tools })));
    },
  });
}

/** The ways in which a tool gets a writer. */
const WAYS = {
  "the writer of its tools": (chat, body, model, sub) =>
    respond(chat, body, (input) => ai.streamText({ model, stopWhen, ...input }), {
      tools: (writer) => createTools(writer, sub),
    }),
  "the writer of ask, in a guarded tool": (chat, body, model, sub) => {
    let given;
    const tools = createTools({ merge: (stream) => given.merge(stream) }, sub);
    const ask = (input, writer) => ((given = writer), ai.streamText({ model, stopWhen, ...input }));
    return respond(chat, body, ask, { tools });
  },
  "the writer of ask": (chat, body, model, sub) =>
    respond(chat, body, (input, writer) =>
      ai.streamText({ model, stopWhen, ...input, tools: createTools(writer, sub) }),
    ),
  "the app's own writer": (chat, body, model, sub) =>
    respond(chat, body, (input) => ownStream(model, input, sub)),
};
const guarded = WAYS["the writer of its tools"];

function createApp(way, answers, sub) {
  const [chat, model] = [newChat(), mockModel([...answers])];
  const route = (body) => (body ? way(chat, body, model, sub) : resume(chat));
  const onToolCall = ({ toolCall }) => void asked.push(toolCall.toolName);
  const asked = [];
  return { chat, model, route, asked, page: new Page(route, { onToolCall }) };
}

const plain = (value) => JSON.parse(JSON.stringify(value));
const promptOf = (model, index) => plain(model.doStreamCalls.at(index).prompt);
const stored = async (chat) => outline((await load(chat)).at(-1));

/** The prompt of the parent's second step, without a store. */
async function plainPrompt(answers, sub) {
  const model = mockModel([...answers]);
  const messages = [{ role: "user", content: [{ type: "text", text: "Where?" }] }];
  for await (const _ of ownStream(model, { messages }, sub));
  return promptOf(model, 1);
}

for (const [name, way] of Object.entries(WAYS)) {
  for (const stream of [{}, { sendStart: false, sendFinish: false }]) {
    test(`a parent reads only the report: ${name}, ${JSON.stringify(stream)}`, async () => {
      const answers = [call("research"), "It is in Oslo.", "Yes."];
      const { chat, model, route, page, asked } = createApp(way, answers, { stream });

      await page.sendMessage({ text: "Where?" });
      const follower = new Page(route);
      await follower.resumeStream();

      const expected = await plainPrompt(answers, { stream });
      assert.deepEqual(promptOf(model, 1), expected);
      for (const shown of [page.lastMessage, follower.lastMessage, (await load(chat)).at(-1)]) {
        assert.deepEqual(outline(shown), ANSWER);
      }
      assert.deepEqual([page.status, asked], ["ready", ["research"]]);

      await page.sendMessage({ text: "Sure?" });
      assert.deepEqual(promptOf(model, 2).slice(0, -2), expected);
      assert.doesNotMatch(JSON.stringify(await chat.window("openai")), /Found/);
    });
  }

  test(`a sub-agent's failure is not its parent's: ${name}`, async () => {
    const failing = new MockLanguageModelV4({ doStream: () => Promise.reject(new Error("Down.")) });
    const { chat, page } = createApp(way, [call("research"), "Sorry."], { model: failing });

    await page.sendMessage({ text: "Where?" });

    assert.deepEqual(outline(page.lastMessage), ["research: Nothing.", "Sorry."]);
    assert.deepEqual([page.status, (await chat.info()).turn.state], ["ready", "completed"]);
  });

  test(`a sub-agent's request for an approval pauses nothing: ${name}`, async () => {
    const sub = { search: { needsApproval: true } };
    const { chat, page } = createApp(way, [call("research"), "Sorry."], sub);

    await page.sendMessage({ text: "Where?" });

    const shown = ["research: ", "search: This call has ended without a result.", "Sorry."];
    assert.deepEqual([outline(page.lastMessage), await stored(chat)], [shown, shown]);
    assert.equal((await chat.info()).turn.state, "completed");
  });

  test(`an approved tool may merge a stream: ${name}`, async () => {
    const answers = [call("research"), "It is in Oslo."];
    const { chat, model, page } = createApp(way, answers, { needsApproval: true });
    await page.sendMessage({ text: "Where?" });

    const { id } = page.lastMessage.parts.at(-1).approval;
    await page.addToolApprovalResponse({ id, approved: true });
    await page.sendMessage();

    assert.deepEqual([outline(page.lastMessage), await stored(chat)], [ANSWER, ANSWER]);
    assert.deepEqual(promptOf(model, 1), await plainPrompt(answers));
  });
}

test("the parent reads only the report when it goes on after its limit on steps", async () => {
  const oneStep = (chat, body, model) =>
    respond(chat, body, (input) => ai.streamText({ model, ...input }), { tools: createTools });
  const answers = [call("research"), "It is in Oslo."];
  const { chat, model, page } = createApp(oneStep, answers);
  await page.sendMessage({ text: "Where?" });
  assert.deepEqual(await stored(chat), ANSWER.slice(0, -1));

  await page.regenerate();

  assert.deepEqual(promptOf(model, 1), await plainPrompt(answers));
  assert.deepEqual([outline(page.lastMessage), await stored(chat)], [ANSWER, ANSWER]);
});

test("two sub-agents with the same ids stream at once", async () => {
  const answers = [[call("research", "a"), call("research", "b")], "Both agree."];
  const { chat, model, page } = createApp(guarded, answers);

  await page.sendMessage({ text: "Where?" });

  const shown = outline(page.lastMessage);
  const each = ANSWER.slice(0, -1);
  assert.deepEqual(shown.toSorted(), [...each, ...each, "Both agree."].toSorted());
  assert.deepEqual(await stored(chat), shown);
  assert.deepEqual(promptOf(model, 1), await plainPrompt(answers));
});

test("another tab follows a sub-agent, and a stop closes its parts everywhere", async () => {
  const search = { execute: () => new Promise(() => {}) };
  const { chat, route, page } = createApp(guarded, [call("research")], { search });
  const sent = page.sendMessage({ text: "Where?" });
  await until(async () => JSON.stringify(await load(chat)).includes("tool-search"));
  const follower = new Page(route);
  const followed = follower.resumeStream();
  const running = ["research: input-available", "search: input-available"];
  await until(() => follower.lastMessage?.parts.length === 3);
  assert.deepEqual(outline(follower.lastMessage), running);

  await stop(chat);
  await Promise.all([sent, followed]);

  for (const shown of [page.lastMessage, follower.lastMessage, (await load(chat)).at(-1)]) {
    assert.equal(outline(shown)[1], "search: This call has ended without a result.");
  }
  const { outcomes } = (await chat.page()).messages.at(-1).metadata;
  assert.deepEqual(outcomes, { call_0: "unknown" });
});

test("the node closes the parts that a dead writer has left open, and checks their shape", async () => {
  const chat = newChat();
  const inner = [
    { type: "text", text: "In", state: "streaming" },
    { type: "tool-search", toolCallId: "c", state: "input-available", input: {} },
    ...[{ type: "text" }, { type: "tool-search" }, { type: "step-start" }, { type: 1 }, null],
  ];
  const parts = inner.map((data, id) => ({ type: "data-inner", id: `${id}`, data }));
  await chat.append({ id: "a", role: "assistant", parts }, { format: "ai-sdk" });

  const closed = ["In", "search: This call has ended without a result."];
  assert.deepEqual(await stored(chat), [...closed, ...Array(5).fill("data-inner")]);
});

test("a sub-agent's large results do not fail the answer", async () => {
  const search = { execute: async () => "ø".repeat(100_000) };
  const answers = [...Array.from("abcdefgh", (id) => call("search", id)), "In Oslo."];
  const { chat, page } = createApp(guarded, [call("research"), "Done."], { search, answers });

  await page.sendMessage({ text: "Where?" });

  const shown = await stored(chat);
  assert.equal((await chat.info()).turn.state, "completed");
  assert.deepEqual(shown.slice(0, 2), ["research: In Oslo.", "[This part was too large to keep.]"]);
  assert.deepEqual(shown.slice(-3), outline(page.lastMessage).slice(-3));
});

test("a sub-agent's result that is no JSON does not fail the answer", async () => {
  const search = { execute: async () => 5n, toModelOutput: () => ({ type: "text", value: "5" }) };
  const { chat, page } = createApp(guarded, [call("research"), "Done."], { search });

  await page.sendMessage({ text: "Where?" });

  assert.deepEqual(await stored(chat), ["research: In Oslo.", "search: 5", "In Oslo.", "Done."]);
});

test("a stream that follows a finished call is the answer's own", async () => {
  const [chat, model] = [newChat(), mockModel([call("plan"), "Done."])];
  const tools = { plan: { inputSchema, execute: async () => "Planned." } };
  async function ask({ messages }, writer) {
    const first = ai.streamText({ model, messages, tools });
    writer.merge(ai.toUIMessageStream({ stream: first.stream, sendFinish: false }));
    const { stream } = ai.streamText({ model, messages: await first.responseMessages });
    writer.merge(ai.toUIMessageStream({ stream, sendStart: false }));
  }

  await new Page((body) => respond(chat, body, ask)).sendMessage({ text: "Plan it." });

  assert.equal((await chat.window("openai")).messages.at(-1).content, "Done.");
});
