// A whole chat with the app on one host. All tests use the same process, or isolate, of that app.

import { allShow, newUser, until } from "./user.mjs";
import assert from "node:assert/strict";
import { test } from "node:test";

import { nextCall } from "./model.mjs";

for (const [entry, route] of Object.entries({ "ai-sdk": "chats", server: "server" })) {
  test(`${entry}: an answer streams to two tabs, runs a tool, and waits for an approval`, async (context) => {
    const user = newUser(context);
    const [chat, list] = [user.newChat(route), await user.openList()];
    const [asking, following] = [chat.openAskingTab(), await chat.openFollowingTab()];
    const tabs = [asking, following];
    const row = () => list.state.chats[0] ?? {};

    const sent = asking.sendMessage({ text: "Where is it?" });
    const first = await nextCall("Where is it?");
    first.say("I will look.");
    await allShow(tabs, "I will look.…");
    await until(() => row().state === "running");
    first.useTool("track");
    (await nextCall("Where is it?")).useTool("refund");
    await sent;
    const steps = ["I will look.", "track: It is on its way."];
    await allShow(tabs, ...steps, "refund: approval-requested");
    await until(() => row().state === "waiting");

    const { approval } = asking.messages.at(-1).parts.at(-1);
    await asking.addToolApprovalResponse({ id: approval.id, approved: true });
    const approved = asking.sendMessage();
    (await nextCall("Where is it?")).finish("Done.");
    await approved;
    await allShow(tabs, ...steps, "refund: It is paid back.", "Done.");
    assert.equal(asking.error, undefined);

    await list.updateOwn(chat.id, { pinned: true });
    await until(() => row().state === "idle" && row().own.pinned);
    assert.equal(row().title, "Where is it?");
  });

  test(`${entry}: a stop from another tab ends the model's call, and keeps the text`, async (context) => {
    const chat = newUser(context).newChat(route);
    const [asking, following] = [chat.openAskingTab(), await chat.openFollowingTab()];
    const sent = asking.sendMessage({ text: "Tell a story." });
    const call = await nextCall("Tell a story.");
    call.say("Once");
    await allShow([asking, following], "Once…");

    await following.stop();

    await sent;
    await until(
      () => call.isClosed && following.state.messages.at(-1).metadata.ending === "stopped",
    );
    await allShow([following], "Once");
  });
}

test("an answer stays live when an earlier request of the same app ends", async (context) => {
  const user = newUser(context);
  const [early, late] = [user.newChat(), user.newChat()];
  const following = await late.openFollowingTab();
  const earlyText = early.ask("First?").then((response) => response.text());
  const first = await nextCall("First?");
  const lateText = late.ask("Second?").then((response) => response.text());
  const second = await nextCall("Second?");
  second.say("One");
  await allShow([following], "One…");

  first.finish("First.");
  assert.match(await earlyText, /First\..*\[DONE]/s);
  second.say(", two");

  await allShow([following], "One, two…");
  await following.stop();
  assert.match(await lateText, /\[DONE]/);
});

test("a follow-up waits for its answer, and a reloaded tab resumes the stream", async (context) => {
  const chat = newUser(context).newChat();
  const [reloaded, waiting] = [chat.openAskingTab(), chat.openAskingTab()];
  const following = await chat.openFollowingTab();
  await following.send("Why?");
  const first = await nextCall("Why?");
  first.say("Because");
  const resumed = reloaded.resumeStream();
  await allShow([reloaded], "Because…");

  const sent = waiting.sendMessage({ text: "And then?" });
  await until(() => following.state.messages.length === 3);
  first.finish(" of rain.");
  (await nextCall("And then?")).finish("Sun.");

  await Promise.all([resumed, sent]);
  await allShow([reloaded], "Because of rain.");
  await allShow([waiting, following], "Sun.");
});

test("waitUntil keeps an answer whose tab closes during its search", async (context) => {
  const user = newUser(context);
  const [chat, closed] = [user.newChat(), new AbortController()];
  const stored = async () => (await fetch(`${user.home}/stored`)).json();
  const asked = chat.ask("Returns?", { path: "/search", signal: closed.signal });
  const search = await nextCall("Returns?");

  closed.abort();
  await assert.rejects(asked);
  const following = await chat.openFollowingTab();
  search.response.end("[]");
  const call = await nextCall("Returns?");
  call.say("They are");
  await allShow([following], "They are…");
  assert.ok(!(await stored()).includes(chat.id));
  call.finish(" free.");

  await allShow([following], "They are free.");
  await until(async () => (await stored()).includes(chat.id));
});

test("one request after another can look for takeovers", async (context) => {
  const { home } = newUser(context);
  const takeOver = async () => (await fetch(`${home}/takeovers`)).text();
  assert.deepEqual([await takeOver(), await takeOver()], ["0", "0"]);
});
