// @ts-nocheck
// The model speaks first, and each kind of page can ask for such an answer again.

import { render, until } from "./browser.mjs";
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";

import { useChat } from "@ai-sdk/react";
import { DefaultChatTransport } from "ai";
import { MockLanguageModelV4 } from "ai/test";
import { Cue, Store } from "contextstore-client";
import { follow, load, openChat, respond } from "contextstore-client/ai-sdk";
import { LivePage } from "contextstore-client/browser";
import { useLiveChat } from "contextstore-client/react";

import { examples, read, run } from "./manual.mjs";
import { mockModel, toStream } from "./models.mjs";
import { outline, Page } from "./pages.mjs";
import { askWith, inputSchema, question, say, shown, team } from "./people.mjs";
import { store } from "./support.mjs";

const PILLS = new Cue("pills", "Mention the tablets.");
const pay = { inputSchema, needsApproval: true, execute: async () => "Paid." };
const never = () => assert.fail("The model was called.");
const newChat = () => openChat(store, randomUUID(), "ann", "create");
const textsOf = (messages) => messages.flatMap(outline).join("|");

async function speak(chat, steps, cue = PILLS, options = {}) {
  return (await respond(chat, cue, askWith(mockModel(steps)), options)).text();
}

/** The routes of an app whose model has these steps. */
function routes(chat, steps, options) {
  const ask = askWith(mockModel(steps));
  return async (url, init) => {
    const request = new Request(`http://page${url}`, init);
    if (request.method === "GET") return follow(chat, request);
    return respond(chat, await request.json(), ask, options);
  };
}

async function livePage(context, chat, steps, options) {
  const page = new LivePage(`/chats/${chat.id}`, { fetch: routes(chat, steps, options) });
  context.after(page.connect());
  await until(() => page.state.isCurrent);
  const shows = (expected) =>
    until(() => textsOf(page.state.messages) === expected && !page.state.pending.length);
  return Object.assign(page, { shows });
}

test("a greeting is written once, and a repeat streams the same", async (context) => {
  const chat = await newChat();
  const page = await livePage(context, chat, []);

  assert.match(await speak(chat, ["Hello."]), /Hello/);

  assert.match(await (await respond(chat, PILLS, never)).text(), /Hello/);
  await page.shows("Hello.");
  assert.equal((await chat.turn(PILLS)).answer, "Hello.");
  const late = new Cue("greeting", "Greet.", { onlyFirst: true });
  await (await respond(chat, late, never)).text();
  assert.equal((await chat.turn(late)).ending, "stopped");
  assert.deepEqual(await shown(chat), ["Hello."]);
});

test("no page can post a cue, and a job hears of each refusal", async () => {
  const chat = await newChat();
  assert.equal((await respond(chat, { ...PILLS, cue: PILLS }, never)).status, 400);
  await assert.rejects(respond(chat, PILLS, never, { owner: "eve" }), { name: "NotFound" });
  const limits = [{ answers: 0, per: "day" }];
  await assert.rejects(respond(chat, PILLS, never, { limits }), { name: "LimitReached" });
});

test("a cue waits until an approval is decided, or throws", async (context) => {
  const chat = await newChat();
  const page = await livePage(context, chat, [{ toolName: "pay" }, "Done."], { tools: { pay } });
  await page.send("Pay.");
  await until(() => page.state.turn?.state === "paused");
  const hasty = new Cue("pills", "Now.", { waitMs: 1 });
  const busy = { name: "Busy", details: { waits_for: "approval" } };
  await assert.rejects(respond(chat, hasty, never), busy);
  await assert.rejects(chat.turn(hasty), busy);
  const speaking = speak(chat, ["Your pills."]);

  const answer = page.state.messages.at(-1);
  await page.decide(answer, answer.parts.at(-1).approval.id, true);

  await speaking;
  await page.shows("Pay.|pay: Paid.|Done.|Your pills.");
});

test("a cue that waits does not bring a purged chat back", async () => {
  const chat = await newChat();
  await say(chat, "Pay.", [{ toolName: "pay" }], { tools: { pay } });
  let hasWaited = false;
  const watching = async (url, init) => {
    const response = await fetch(url, init);
    hasWaited ||= `${url}`.includes("/turns");
    return response;
  };
  const staff = new Store({ fetch: watching }).context(chat.id);
  const waiting = assert.rejects(respond(staff, PILLS, never), { name: "NotFound" });
  await until(() => hasWaited);

  await chat.delete({ purge: true });

  await waiting;
  await assert.rejects(store.context(chat.id).info(), { name: "NotFound" });
});

test("the user approves a call of such an answer", async (context) => {
  const chat = await newChat();
  await speak(store.context(chat.id), [{ toolName: "pay" }], PILLS, { tools: { pay } });
  const page = await livePage(context, chat, ["Done."], { tools: { pay } });

  const [answer] = page.state.messages;
  await page.decide(answer, answer.parts.at(-1).approval.id, true);

  await page.shows("pay: Paid.|Done.");
});

const PAGES = {
  async LivePage(context, chat, steps) {
    const page = await livePage(context, chat, steps);
    await page.regenerate(page.state.messages.at(-1));
    return () => page.state.messages;
  },
  async useLiveChat(context, chat, steps, isNamed) {
    const fetch = routes(chat, steps);
    const transport = new DefaultChatTransport({ fetch });
    const tab = render(() => useLiveChat(useChat({ transport }), `/${chat.id}`, { fetch }));
    context.after(tab.close);
    await until(() => tab.current?.messages.length);
    await tab.current.regenerate(isNamed ? { messageId: tab.current.messages.at(-1).id } : {});
    return () => tab.current.messages;
  },
  async useChat(_, chat, steps, isNamed) {
    const ask = askWith(mockModel(steps));
    const page = new Page((body) => respond(chat, body, ask), { messages: await load(chat) });
    await page.regenerate(isNamed ? { messageId: page.lastMessage.id } : {});
    assert.equal(page.error, undefined);
    return () => page.messages;
  },
};

for (const [name, regenerate] of Object.entries(PAGES)) {
  for (const earlier of ["", "Remind me.|At nine.|"]) {
    for (const isNamed of name === "LivePage" ? [true] : [true, false]) {
      const about = `${earlier ? "a reminder" : "a greeting"}${isNamed ? "" : " without its id"}`;
      test(`${name} regenerates ${about}`, async (context) => {
        const chat = await newChat();
        if (earlier) await say(chat, "Remind me.", ["At nine."]);
        await speak(chat, ["Your pills."]);

        const messages = await regenerate(context, chat, ["Take them."], isNamed);

        await until(() => textsOf(messages()) === `${earlier}Take them.`);
        const stored = await load(chat);
        assert.equal(textsOf(stored), `${earlier}Take them.`);
        assert.equal(stored.at(-1).id, messages().at(-1).id);
      });
    }
  }
}

test("Deny counts while a slow tool of the same step runs", async (context) => {
  const [chat, slowly] = [await newChat(), Promise.withResolvers()];
  const tools = { pay, slow: { inputSchema, execute: () => slowly.promise } };
  const calls = ["slow", "pay"].map((toolName) => ({ toolName, toolCallId: toolName }));
  const page = await livePage(context, chat, [calls, "Not paid."], { tools });
  await page.send("Pay.");
  await until(() => page.state.messages[1]?.parts.at(-1)?.approval);

  const answer = page.state.messages[1];
  await page.decide(answer, answer.parts.at(-1).approval.id, false);
  slowly.resolve("Oslo");

  await page.shows("Pay.|slow: Oslo|pay: output-denied|Not paid.");
});

test("Retry answers a question whose failure is not the last message", async (context) => {
  const chat = await newChat();
  await assert.rejects(respond(chat, { message: question("One.") }, never));
  await say(chat, "Two.", ["Second."]);
  const page = await livePage(context, chat, ["First."]);

  await page.regenerate(page.state.messages[1]);

  await page.shows("One.|First.");
});

test("each edit without a change gets another answer", async (context) => {
  const page = await livePage(context, await newChat(), ["A.", "B.", "C.", "D."]);
  await page.send("Oslo?");
  await page.shows("Oslo?|A.");
  const [{ id }] = page.state.messages;

  for (const [text, answer] of [
    ["Oslo?", "B."],
    ["Rome?", "C."],
    ["Rome?", "D."],
  ]) {
    await page.send(text, id);
    await page.shows(`${text}|${answer}`);
  }
});

test("an approval after somebody else's question hears why it is late", async (context) => {
  const { ann, bob } = await team();
  await say(ann, "Pay.", [{ toolName: "pay" }], { tools: { pay } });
  const page = await livePage(context, ann, [], { tools: { pay } });
  const answer = page.state.messages.at(-1);
  await say(bob, "Hello.", ["Hi."]);

  const decided = page.decide(answer, answer.parts.at(-1).approval.id, true);

  await assert.rejects(decided, /the chat has gone on/);
});

test("a stream that breaks reports no status", async () => {
  const chat = await newChat();
  const error = Object.assign(new Error("terminated"), { statusCode: 200 });
  const model = new MockLanguageModelV4({
    doStream: {
      stream: toStream([
        { type: "text-start", id: "1" },
        { type: "error", error },
      ]),
    },
  });

  await (await respond(chat, { message: question("Hi.") }, askWith(model))).text();

  assert.equal((await load(chat)).at(-1).metadata.error, "The answer broke off. Try again.");
});

test("the manual's recipe greets and reminds", async () => {
  const code = examples(read("using/chat.md")).find((each) => each.includes("onlyFirst"));
  const app = await run(
    "cues",
    `import { openChat, respond } from "contextstore-client/ai-sdk";
     import { store } from "./support.mjs";
     export const given = {};
     const model = "gpt-5.2", ask = (window) => given.ask(window);
     ${code}`,
  );
  const chat = await newChat();
  const broken = new MockLanguageModelV4({ doStream: () => Promise.reject(new Error("Down.")) });

  app.given.ask = askWith(mockModel(["Hello."]));
  for (const _ of [1, 2]) await (await app.greet(chat)).text();
  app.given.ask = askWith(broken);
  await assert.rejects(app.remind(chat.id, "ann", "monday"), /not written/);
  app.given.ask = askWith(mockModel(["Your pills."]));
  for (const _ of [1, 2]) await app.remind(chat.id, "ann", "monday");

  assert.deepEqual(await shown(chat), ["Hello.", "Your pills."]);
  await chat.delete({ purge: true });
  await app.remind(chat.id, "ann", "tuesday");
  await assert.rejects(store.context(chat.id).info(), { name: "NotFound" });
});
