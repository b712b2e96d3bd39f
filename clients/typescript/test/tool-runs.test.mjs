// @ts-nocheck
// Which calls `respond` runs, and what it stores of them.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { isStepCount, jsonSchema, streamText } from "ai";
import { load, respond, stop } from "contextstore-client/ai-sdk";

import { mockModel } from "./models.mjs";
import { network, newChat } from "./support.mjs";

const inputSchema = jsonSchema({ type: "object" });
const question = { id: "q", role: "user", parts: [{ type: "text", text: "Pay." }] };

/** Post a message, and return the response that its page gets. */
async function post(chat, message, model, options) {
  const ask = (window) => streamText({ model, stopWhen: isStepCount(9), onError() {}, ...window });
  return (await respond(chat, { message }, ask, options)).text();
}

test("each approved call has its result, although the provider repeats their id", async () => {
  const chat = newChat();
  const pay = (eur) => ({ toolName: "pay", toolCallId: "call_0", input: JSON.stringify({ eur }) });
  const model = mockModel([pay(5), pay(9), "Done.", pay(7), "Done."]);
  const paid = [];
  const execute = async ({ eur }) => paid.push(eur) && `Paid ${eur}.`;
  const options = { tools: { pay: { inputSchema, execute, needsApproval: true } } };
  const approve = async () => {
    const answer = (await load(chat)).at(-1);
    const part = answer.parts.find(({ state }) => state === "approval-requested");
    part.state = "approval-responded";
    part.approval.approved = true;
    assert.doesNotMatch(await post(chat, answer, model, options), /error/);
  };

  await post(chat, question, model, options);
  await approve();
  await approve();
  await post(chat, { ...question, id: "q2" }, model, options);
  await approve();

  const outputs = (await load(chat)).flatMap(({ parts }) => parts.flatMap((at) => at.output ?? []));
  assert.deepEqual(paid, [5, 9, 7]);
  assert.deepEqual(outputs, ["Paid 5.", "Paid 9.", "Paid 7."]);
  assert.equal((await chat.info()).turn.state, "completed");
});

test("a second click does not approve a later call whose approval has the same id", async () => {
  const chat = newChat();
  const pay = (eur) => ({ toolName: "pay", toolCallId: "call_0", input: JSON.stringify({ eur }) });
  const model = mockModel([pay(5), pay(5000), "Done."]);
  const paid = [];
  const execute = async ({ eur }) => paid.push(eur);
  const options = { tools: { pay: { inputSchema, execute, needsApproval: true } } };
  const approvalIds = [];
  const ask = (window) => {
    approvalIds.push(window.messages.at(-1).content[0].approvalId);
    // Like Mastra, this makes an approval's id from that of its call.
    return streamText({ model, _internal: { generateId: () => "run::call_0" }, ...window });
  };
  const send = async (message) => (await respond(chat, { message }, ask, options)).text();
  /** Approve the newest call with the id that the response has shown last. */
  const clickOn = async (response) => {
    const [, id] = [...response.matchAll(/"approvalId":"(.+?)"/g)].at(-1);
    const answer = (await load(chat)).at(-1);
    const approval = { id, approved: true };
    Object.assign(answer.parts.at(-1), { state: "approval-responded", approval });
    return answer;
  };

  const click = await clickOn(await send(question));
  const response = await send(click);
  await send(click);
  assert.deepEqual(paid, [5]);

  await send(await clickOn(response));
  assert.deepEqual(paid, [5, 5000]);
  assert.deepEqual(approvalIds, [undefined, "run::call_0", "run::call_0"]);
});

test("a page's tools may have run, although a decision about another call is missing", async () => {
  const chat = newChat();
  const tools = {
    locate: { inputSchema },
    print: { inputSchema, needsApproval: true },
    pay: { inputSchema, needsApproval: true, execute: () => assert.fail("It is not approved.") },
  };
  const calls = Object.keys(tools).map((toolName) => ({ toolName, toolCallId: toolName }));
  const model = mockModel([calls]);
  await post(chat, question, model, { tools });
  const answer = (await load(chat)).at(-1);
  const print = answer.parts.find(({ toolCallId }) => toolCallId === "print");
  print.state = "approval-responded";
  print.approval.approved = true;

  await post(chat, answer, model, { tools });
  assert.equal((await chat.info()).turn.state, "paused");
  await stop(chat);

  const { outcomes } = (await chat.page()).messages.at(-1).metadata;
  assert.deepEqual(outcomes, { locate: "unknown", print: "unknown", pay: "cancelled" });
});

for (const allowed of [{}, { redactToolErrors: false }]) {
  const isShown = "redactToolErrors" in allowed;
  test(`the text of a tool's exception is ${isShown ? "shown" : "only logged"}`, async (context) => {
    const logged = context.mock.method(console, "error", () => {});
    const chat = newChat();
    const model = mockModel([{ toolName: "pay" }, "It has failed."]);
    const execute = () => Promise.reject(new Error("password=secret"));

    const page = await post(chat, question, model, {
      tools: { pay: { inputSchema, execute } },
      ...allowed,
    });

    const readers = [page, await load(chat), model.doStreamCalls[1].prompt];
    for (const each of readers) assert.equal(/secret/.test(JSON.stringify(each)), isShown);
    assert.equal(logged.mock.callCount(), isShown ? 0 : 1);
    assert.equal((await chat.info()).turn.state, "completed");
  });
}

test("arguments that are no object do not reach a tool that takes an object", async () => {
  const chat = newChat();
  const calls = ["[1]", "null", '"x"'].map((input) => ({ toolName: "pay", input }));
  const model = mockModel([...calls, { toolName: "say", input: '"Hi"' }, "Done."]);
  const inputs = [];
  const execute = async (input) => inputs.push(input);
  const say = { inputSchema: jsonSchema({ type: "string" }), execute };

  await post(chat, question, model, { tools: { pay: { inputSchema, execute }, say } });

  assert.deepEqual(inputs, ["Hi"]);
  assert.match(JSON.stringify(model.doStreamCalls[1].prompt), /no JSON object/);
  assert.equal((await chat.info()).turn.state, "completed");
});

test("a tool step takes two requests, however slow the model and the tool are", async () => {
  const counted = network();
  const calls = Array.from({ length: 5 }, () => ({ toolName: "look" }));
  const model = mockModel([...calls, "Done."]);
  const { doStream } = model;
  const counts = [];
  model.doStream = async (options) => {
    counts.push(counted.requests);
    await sleep(120);
    return doStream(options);
  };
  const tools = { look: { inputSchema, execute: () => sleep(120, "Sunny.") } };

  await post(counted.store.context(newChat().id), question, model, { tools });

  // On a busy machine, some steps take long enough for a snapshot in between.
  assert.equal(Math.min(...counts.slice(1).map((count, step) => count - counts[step])), 2);
});
