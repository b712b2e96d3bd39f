// What must hold on every page. test_journeys.py runs this for each site.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";

import { button, eventually, field } from "../../../examples/chat-nextjs/test/page.mjs";
import { SITE } from "./sites.mjs";
import {
  answered,
  ask,
  assertStored,
  draft,
  go,
  gone,
  info,
  isPost,
  look,
  openTab,
  profile,
  send,
  sendInVain,
  show,
  shown,
  site,
  typedInBrowser,
  visit,
} from "./steps.mjs";

for (const part of ["App", "Store"]) {
  test(`what is typed while the ${part.toLowerCase()} is away stays, until a click`, async () => {
    const { id, tab } = await visit();
    await ask(tab, id, "One");
    const watcher = await openTab(id);

    await site[`kill${part}`]();
    try {
      await shown(tab, "No connection");
      await send(tab, "Discarded");
      await button(tab, "Send again").click();
      await button(tab, "Discard").click();
      await gone(tab, "Discarded");
      await send(tab, "Two");
      await shown(tab, "Not sent");
      await field(tab).fill("A draft");
      await look(tab, `${part.toLowerCase()}-away`);
      await tab.reload();
    } finally {
      await site[`start${part}`]();
    }

    await go(tab, randomUUID());
    await draft(tab, "");
    await go(tab, id);
    await shown(tab, "You asked: “One”");
    await draft(tab, "A draft");
    await shown(tab, "Not sent");
    await assertStored(id, ["One"]);
    await button(tab, "Send again").click();
    for (const each of [tab, watcher]) {
      await answered(each, id, "Two");
      await gone(each, /Not sent|No connection/);
    }
    await assertStored(id, ["One", "Two"]);
  });
}

test("a reload at each moment of a send loses and repeats nothing", async () => {
  const { id, tab } = await visit();
  /** Send, and reload once `until` has ended for the request. That gets no response. */
  async function sendAndReload(text, until) {
    let reached;
    const moment = new Promise((done) => (reached = done));
    await tab.route(/chats\//, (route) =>
      isPost(route) ? reached(until(route)) : route.continue(),
    );
    await send(tab, text);
    await moment;
    await tab.reload();
    await tab.unrouteAll();
  }

  // On a slow phone, a request leaves long before the page is drawn again.
  const tools = await profile.newCDPSession(tab);
  await tools.send("Emulation.setCPUThrottlingRate", { rate: 6 });
  await sendAndReload("Before it leaves", () => {});
  await tools.send("Emulation.setCPUThrottlingRate", { rate: 1 });
  await shown(tab, "Not sent");
  assert.equal(await info(id), undefined);
  await button(tab, "Send again").click();
  await answered(tab, id, "Before it leaves");

  await sendAndReload("Before its response", (route) => route.fetch());
  await answered(tab, id, "Before its response");
  await gone(tab, "Not sent");

  await send(tab, "In its answer");
  await shown(tab, "You asked: “In its");
  await tab.reload();
  await answered(tab, id, "In its answer");

  await gone(tab, "Not sent");
  await assertStored(id, ["Before it leaves", "Before its response", "In its answer"]);
  assert.doesNotMatch(await typedInBrowser(tab), /Before|In its/);
});

test("with ten tabs a question leaves at once, and each tab catches up", async () => {
  const { id, tab } = await visit();
  const tabs = [tab];
  const streams = new Set();
  profile.on("request", (each) => /\?files=/.test(each.url()) && streams.add(each));
  for (const end of ["requestfinished", "requestfailed"]) {
    profile.on(end, (each) => streams.delete(each));
  }
  while (tabs.length < 10) {
    await show(tabs.at(-1), false);
    tabs.push(await openTab(id));
  }
  await eventually(() => streams.size, 1);

  await ask(tabs.at(-1), id, "One");

  for (const each of tabs) {
    await show(each, true);
    await shown(each, "You asked: “One”");
    await show(each, false);
  }
  await assertStored(id, ["One"]);
});

test("what one user has typed is neither shown to the next nor sent as theirs", async () => {
  const { user, id, tab } = await visit();
  await sendInVain(tab, "Ada's question");
  await field(tab).fill("Ada's draft");

  // Ada's sign-in ends, and her tab has not noticed that Bob's has begun.
  await site.signIn(profile, randomUUID());
  await button(tab, "Send again").click();
  await gone(tab, "Ada's question");
  const bobs = await openTab(id);
  await sendInVain(bobs, "Bob's question");
  await draft(bobs, "");
  assert.doesNotMatch(await bobs.locator("body").innerText(), /Ada/);
  assert.equal(await info(id), undefined);
  await bobs.close();

  await site.signIn(profile, user);
  await go(tab, id);
  await draft(tab, "Ada's draft");
  await button(tab, "Send again").click();
  await answered(tab, id, "Ada's question");
  assert.doesNotMatch(await tab.locator("body").innerText(), /Bob/);
  await assertStored(id, ["Ada's question"]);
});

test("a first question is not sent as a user whose sign-in the tab has missed", async () => {
  const { user, id, tab: old } = await visit();
  await field(old).fill("Ada's question");
  await site.signIn(profile, randomUUID());
  const checked = old.waitForResponse(/\?check/);
  await old.keyboard.press("Enter");
  await checked;
  await old.close(); // Some pages now navigate by themselves.

  await site.signIn(profile, user);
  const tab = await openTab(id);
  await shown(tab, "Not sent");
  assert.equal(await info(id), undefined);
  await button(tab, "Send again").click();
  await answered(tab, id, "Ada's question");
  await assertStored(id, ["Ada's question"]);
});

test("an open tab empties when another user signs in", async () => {
  const { id, tab } = await visit();
  await ask(tab, id, "Ada's secret");
  await field(tab).fill("Ada's draft");

  await site.signIn(profile, randomUUID());
  await openTab(randomUUID());

  await gone(tab, "Ada's secret");
  await draft(tab, "");
});

test("a delete removes what was typed, and a tab that has missed it brings nothing back", async () => {
  const { id, tab } = await visit();
  await ask(tab, id, "One");
  await sendInVain(tab, "Unsent");
  await field(tab).fill("A draft");
  await show(tab, false);

  await site.store.context(id).delete({ purge: true });
  await button(tab, "Send again").click();

  await gone(tab, "You asked: “One”");
  await eventually(async () => /Unsent|A draft/.test(await typedInBrowser(tab)), false);
  assert.equal(await info(id), undefined);
});

test("a message that is too large stays, with a reason for its user", async () => {
  const { tab } = await visit();
  await send(tab, "x".repeat(1_100_000)); // nginx takes 1 MiB.
  await shown(tab, SITE === "useLiveChat" ? "Not sent" : "This message is too large.");
  await button(tab, "Discard").click();
  await gone(tab, "Not sent");
});

if (SITE === "manual") {
  test("the manual's page makes up its id, links a source, and asks before a call", async () => {
    await visit();
    const tab = await openTab("");
    await send(tab, "Hello");
    await tab.getByRole("link", { name: "A tour" }).waitFor();

    await send(tab, "Please refund A-17");
    await shown(tab, '{"order":"A-17"}: asking');
    await tab.reload();
    await button(tab, "Approve").click();
    await shown(tab, "Here is the news: It is paid back.");
  });
}
