// @ts-nocheck
// A chat's approvals hold on every route.

import assert from "node:assert/strict";
import { test } from "node:test";

import * as ai from "ai";
import { load, respond } from "contextstore-client/ai-sdk";

import { mockModel } from "./models.mjs";
import { outline, Page } from "./pages.mjs";
import { newChat, store } from "./support.mjs";

const inputSchema = ai.jsonSchema({ type: "object" });
const pay = (eur, toolName = "pay") => ({ toolName, input: JSON.stringify({ eur }) });
const isLarge = ({ eur }) => eur > 100;
const PAUSED = ["pay: approval-requested"];

/** An app whose `route` can be changed: `flags` are for the tool, and the rest for `streamText`. */
function createApp(answers, route, chat = newChat()) {
  const app = { chat, route, model: mockModel(answers), paid: [] };
  const execute = async ({ eur }) => app.paid.push(eur) && "Paid.";
  app.page = new Page((body) => {
    const { flags, name = "pay", ...options } = app.route;
    const track = { inputSchema, execute: async () => "In Oslo." };
    const tools = { [name]: { inputSchema, execute, ...flags }, track };
    const stopWhen = ai.isStepCount(9);
    const ask = (input) => ai.streamText({ model: app.model, stopWhen, ...options, ...input });
    return respond(chat, body, ask, { tools });
  });
  app.send = async () => (await app.page.sendMessage({ text: "Pay." }), app.shown());
  app.shown = async () => {
    assert.equal(app.page.error, undefined);
    assert.deepEqual(outline((await load(chat)).at(-1)), outline(app.page.lastMessage));
    return outline(app.page.lastMessage);
  };
  app.approve = async () => {
    const { id } = app.page.lastMessage.parts.findLast(({ approval }) => approval).approval;
    await app.page.addToolApprovalResponse({ id, approved: true });
    await app.page.sendMessage();
    return app.shown();
  };
  return app;
}

const ROUTES = {
  "a flag": { flags: { needsApproval: true } },
  "a function of the tool": { flags: { needsApproval: isLarge } },
  toolApproval: { toolApproval: { pay: "user-approval" } },
  "a function in toolApproval": {
    toolApproval: ({ toolCall }) => (isLarge(toolCall.input) ? "user-approval" : undefined),
  },
};
for (const [name, route] of Object.entries(ROUTES)) {
  test(`a regeneration on a route without ${name} still pauses`, async () => {
    const app = createApp([pay(900), pay(900), "Done."], route);
    assert.deepEqual(await app.send(), PAUSED);

    app.route = {};
    await app.page.regenerate();

    assert.deepEqual([await app.shown(), app.paid], [PAUSED, []]);
    assert.deepEqual([await app.approve(), app.paid], [["pay: Paid.", "Done."], [900]]);
  });

  if (!name.includes("function")) continue;
  test(`${name} still lets a small payment pass after a pause`, async () => {
    const app = createApp([pay(900), "Done.", pay(5), "Done."], route);
    await app.send();
    await app.approve();

    assert.deepEqual(
      [await app.send(), app.paid],
      [
        ["pay: Paid.", "Done."],
        [900, 5],
      ],
    );
  });
}

test("a tool whose name no provider accepts is remembered too", async () => {
  const call = pay(900, "shop.pay");
  const app = createApp([call, call], { name: "shop.pay", flags: { needsApproval: true } });
  await app.send();

  app.route = { name: "shop.pay" };

  assert.deepEqual([await app.send(), app.paid], [["shop.pay: approval-requested"], []]);
});

test("toolApproval still judges a tool whose name no provider accepts", async () => {
  const route = { name: "shop.pay", ...ROUTES["a function in toolApproval"] };
  const app = createApp([pay(900, route.name), "Done.", pay(5, route.name), "Done."], route);
  await app.send();
  await app.approve();

  assert.deepEqual(await app.send(), ["shop.pay: Paid.", "Done."]);
});

test("a need that is stored during an answer pauses it, and the other calls run", async () => {
  const calls = [{ ...pay(900), toolCallId: "p" }, { toolName: "track" }];
  const onStepStart = () => app.chat.update({ needsApproval: ["pay"] });
  const app = createApp([calls, "Done."], { onStepStart });

  assert.deepEqual([await app.send(), app.paid], [[...PAUSED, "track: In Oslo."], []]);
  assert.deepEqual(await app.approve(), ["pay: Paid.", "track: In Oslo.", "Done."]);
});

test("a tool with a very long name pauses, and never runs unasked", async () => {
  const name = "pay".repeat(30);
  const app = createApp([pay(900, name), pay(900, name)], { name, flags: { needsApproval: true } });
  assert.deepEqual(await app.send(), [`${name}: approval-requested`]);

  app.route = { name };
  await app.page.regenerate();

  assert.deepEqual(app.paid, []);
});

test("toolApproval may approve a call that needs an approval", async () => {
  const route = { flags: { needsApproval: true }, toolApproval: { pay: "approved" } };
  const app = createApp([pay(5), "Done."], route);

  assert.deepEqual([await app.send(), app.paid], [["pay: Paid.", "Done."], [5]]);
});

for (const stepsMax of [1, 9]) {
  test(`a toolApproval that says nothing waives no approval (${stepsMax} steps)`, async () => {
    const stopWhen = ai.isStepCount(stepsMax);
    const route = { flags: { needsApproval: true }, toolApproval: () => undefined, stopWhen };
    const app = createApp([[{ toolName: "track", toolCallId: "t" }, pay(900)], "Done."], route);

    assert.deepEqual([await app.send(), app.paid], [["track: In Oslo.", ...PAUSED], []]);
    assert.equal((await app.chat.info()).turn.state, "paused");
    assert.deepEqual(await app.approve(), ["track: In Oslo.", "pay: Paid.", "Done."]);
    assert.doesNotMatch(JSON.stringify(app.model.doStreamCalls), /was not run/);
  });
}

test("needsApproval: false lifts the need", async () => {
  const app = createApp([pay(900), pay(5), "Done."], ROUTES["a flag"]);
  await app.send();

  app.route = { flags: { needsApproval: false } };

  assert.deepEqual([await app.send(), app.paid], [["pay: Paid.", "Done."], [5]]);
});

test("an update replaces the needs that a chat remembers", async () => {
  const app = createApp([pay(900), pay(5), "Done."], ROUTES.toolApproval);
  await app.send();

  app.route = {};
  await app.chat.update({ needsApproval: [] });

  assert.deepEqual([await app.send(), app.paid], [["pay: Paid.", "Done."], [5]]);
});

test("the store gets both flags, and no window has them", async () => {
  const tools = {
    pay: { inputSchema, needsApproval: true },
    track: { inputSchema, readOnly: true },
  };
  const chat = newChat({ tools });
  const turn = await chat.turn({ id: "q", role: "user", content: "Pay." });
  const call = (name) => ({ id: name, type: "function", function: { name, arguments: "{}" } });
  assert.doesNotMatch(JSON.stringify(await turn.window("ai-sdk")), /needsApproval|readOnly/);

  await turn.append({ role: "assistant", tool_calls: [call("track"), call("pay")] });
  const ids = (calls) => calls.map(({ id }) => id);
  assert.deepEqual([ids(turn.calls), ids(turn.undecided)], [["track"], ["pay"]]);
  assert.equal(turn.calls[0].read_only, true);

  await turn.append({ role: "tool", tool_call_id: "track", content: "In Oslo." });
  await turn.pause();
  await turn.leave();
  assert.deepEqual([turn.isPaused, turn.calls, ids(turn.undecided)], [true, [], ["pay"]]);

  const next = await chat.turn({ callId: "pay", approved: true });
  assert.deepEqual([ids(next.calls), next.undecided], [["pay"], []]);
  await next.leave();
});

test("respond refuses an approval that it cannot enforce", async () => {
  const message = { id: "q", role: "user", parts: [{ type: "text", text: "Pay." }] };
  const send = (chat) => respond(chat, { message }, () => assert.fail("The model is called."));
  const refusal = { name: "TypeError", message: /tool pay needs an approval/ };
  const chat = newChat({ tools: { pay: { inputSchema, needsApproval: true } } });

  await assert.rejects(send(chat), refusal);
  assert.deepEqual(await load(chat), []);

  const tools = [{ type: "function", function: { name: "pay" }, needs_approval: true }];
  await assert.rejects(send(newChat({ tools })), refusal);
  await chat.update();
  await chat.update({ tools });
  await assert.rejects(send(store.context(chat.id)), refusal);
});

test("a call that has run unasked is stored as what it was", async () => {
  const [chat, model] = [newChat(), mockModel([pay(5), "Done."])];
  await chat.update({ needsApproval: ["pay"] });
  const execute = async () => {
    while (!(await load(chat)).at(-1).parts.some(ai.isToolUIPart));
    return "Paid.";
  };
  const tools = { pay: { inputSchema, execute } };
  const ask = (input) => ai.streamText({ model, tools, stopWhen: ai.isStepCount(9), ...input });

  await new Page((body) => respond(chat, body, ask)).sendMessage({ text: "Pay." });

  assert.deepEqual(outline((await load(chat)).at(-1)), ["pay: Paid.", "Done."]);
});
