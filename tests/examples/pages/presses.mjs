// A press does what its user saw, once. test_journeys.py runs this for the pages without a framework.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";

import { button, eventually, field } from "../../../examples/chat-nextjs/test/page.mjs";
import { SITE } from "./sites.mjs";
import { answered, ask, assertStored, draft, go, gone, info, isPost, look } from "./steps.mjs";
import { profile, send, shown, site, visit } from "./steps.mjs";

const ON_PYTHON = { skip: SITE !== "python" };
const newOrder = () => `A-${crypto.getRandomValues(new Uint32Array(1))}`;
const articles = (tab) => tab.locator("article");
const dialog = (tab) => tab.getByRole("dialog");

/** Each way to press a button twice. `between` waits until the page has reacted to the first. */
const TWICE = {
  "a quick double click": (target) => target.dblclick(),
  async "a slow double click"(target, between) {
    const { mouse } = target.page();
    await target.click();
    await between?.();
    await mouse.down({ clickCount: 2 });
    await mouse.up({ clickCount: 2 });
  },
  async "Enter twice"(target, between) {
    await target.click({ trial: true });
    await target.press("Shift"); // A person would come here by another key, such as Tab.
    await enterTwice(target.page(), between);
  },
};

/** The two presses are 200 ms apart by their timestamps, however slow this machine is. */
async function enterTwice(tab, between) {
  const [tools, now] = [await profile.newCDPSession(tab), Date.now() / 1000];
  const key = { key: "Enter", code: "Enter", text: "\r", windowsVirtualKeyCode: 13 };
  for (const timestamp of [now - 0.2, now]) {
    await tools.send("Input.dispatchKeyEvent", { type: "keyDown", timestamp, ...key });
    await tools.send("Input.dispatchKeyEvent", { type: "keyUp", timestamp, ...key });
    await between?.();
  }
}

/** Send questions whose requests fail. */
async function sendAllInVain(tab, texts) {
  await tab.route(/chats\//, (route) => (isPost(route) ? route.abort() : route.continue()));
  for (const [index, text] of texts.entries()) {
    await send(tab, text);
    await eventually(() => button(tab, "Discard").count(), index + 1);
  }
  await tab.unrouteAll();
}

/** Return a list that gets the method and the path of each request that changes a chat. */
function changesOf(tab) {
  const changes = [];
  tab.on("request", (request) => {
    const [, path] = /\/chats\/[\w-]+(.*)/.exec(request.url()) ?? [];
    if (path !== undefined && request.method() !== "GET") changes.push(request.method() + path);
  });
  return changes;
}

for (const [way, twice] of Object.entries(TWICE)) {
  test(`${way} and a space decide only one call`, async () => {
    const { tab } = await visit();
    await send(tab, `Please refund ${newOrder()}, ${newOrder()} and ${newOrder()}`);
    const approve = button(tab, "Approve");
    const left = (count) => eventually(() => approve.count(), count);
    await left(3);
    const changes = changesOf(tab);

    await twice(approve.first(), () => left(2));
    await left(2);
    await tab.keyboard.press("Space");
    await twice(button(tab, "Deny").last(), () => left(1));
    await left(1);
    await tab.keyboard.press("Space");

    await approve.click({ trial: true });
    assert.equal(changes.length, 2);
    assert.equal(await button(tab, "Regenerate").count(), 0);
    await look(tab, "one-left");
    await twice(approve, () => left(0));
    await shown(tab, "Here is the news");
    assert.equal(changes.length, 3);
  });

  test(`${way} sends or discards only one question`, async () => {
    const { id, tab } = await visit();
    const unsent = (count) => eventually(() => button(tab, "Discard").count(), count);
    await sendAllInVain(tab, ["One", "Two", "Three"]);

    await twice(button(tab, "Discard").first(), () => unsent(2));
    await twice(button(tab, "Send again").first(), () => unsent(1));
    await answered(tab, id, "Two");
    await field(tab).fill("Four");
    await twice(button(tab, "Send"));
    await answered(tab, id, "Four");

    await unsent(1);
    await assertStored(id, ["Two", "Four"]);
  });

  test(`${way} on each other button acts once`, ON_PYTHON, async () => {
    const { id, tab } = await visit();
    await ask(tab, id, "One");
    await field(tab).fill("A draft");
    const changes = changesOf(tab);

    await twice(button(tab, "Edit"));
    await draft(tab, "One");
    await twice(button(tab, "Cancel"));
    await draft(tab, "A draft");
    await twice(button(tab, "Regenerate"), () => button(tab, "Stop").waitFor());
    // After a stop before the first word, the earlier answer would return.
    await shown(tab.locator("article[aria-busy=true]"), "You asked");
    await twice(button(tab, "Stop"), () => shown(tab, "Stopped"));
    await shown(tab, "2 of 2");
    await twice(button(tab, "Previous variant"), () => shown(tab, "1 of 2"));
    await shown(tab, "1 of 2");
    await twice(button(tab, "Next variant"), () => shown(tab, "2 of 2"));
    await shown(tab, "2 of 2");
    await twice(button(tab, "Rename"));
    await dialog(tab).getByRole("textbox").fill("Mine");
    await look(tab, "rename");
    await twice(button(tab, "Save"));
    await tab.getByRole("heading", { name: "Mine" }).waitFor();
    await field(tab).fill("Another draft");
    await twice(button(tab, "Sign out"));
    await twice(button(dialog(tab), "Cancel"));
    await twice(button(tab, "Delete"));
    await look(tab, "delete");
    assert.equal((await info(id)).status, "active");
    await twice(button(tab, "Delete chat"));
    await gone(tab, "Mine");
    await twice(tab.getByRole("link", { name: "New chat" }));

    const expected = ["POST", "DELETE/live", "PUT/variant", "PUT/variant", "PUT/title", "DELETE"];
    assert.deepEqual(changes, expected);
    assert.equal(await tab.locator("#problem").textContent(), "");
    await twice(button(tab, "Sign out"));
    await tab.getByLabel("Name", { exact: true }).fill("Ada");
    await twice(button(tab, "Sign in"));
    await tab.locator("#user", { hasText: "Ada" }).waitFor();
  });
}

test("a button that slides under the pointer does not take its click", async () => {
  const { tab } = await visit();
  await sendAllInVain(tab, ["One", "Two"]);
  const discard = button(tab, "Discard");
  await discard.last().click({ trial: true });

  // Two single clicks on one spot, as two taps are. They run in the page, to be quick on any machine.
  await discard.first().evaluate((first) => {
    const { x, y, width, height } = first.getBoundingClientRect();
    for (const _ of "12") document.elementFromPoint(x + width / 2, y + height / 2).click();
  });

  assert.match(await articles(tab).innerText(), /Two/);
});

test("a question stays in its chat, whenever the user opens another", async () => {
  const { id, tab } = await visit();
  const other = randomUUID();
  await go(tab, other);
  await ask(tab, other, "Other");
  const [isCheck, isQuestion] = [(route) => /\?check/.test(route.request().url()), isPost];
  const moments = {
    "Before its check": [isCheck, false],
    "Before the check's response": [isCheck, true],
    "Before it leaves": [isQuestion, false],
    "Before its response": [isQuestion, true],
    "In its answer": [],
  };

  for (const [text, [isHeld, hasArrived]] of Object.entries(moments)) {
    await go(tab, id);
    const [reached, released] = [Promise.withResolvers(), Promise.withResolvers()];
    await tab.route(new RegExp(id), async (route) => {
      if (!isHeld?.(route)) return route.continue();
      const response = hasArrived && (await route.fetch());
      reached.resolve();
      await released.promise;
      await (response ? route.fulfill({ response }) : route.continue()).catch(() => {});
    });
    await send(tab, text);
    await (isHeld ? reached.promise : shown(tab, `You asked: “${text}`));
    await tab.locator(`nav a[href$="${other}"]`).click();
    await shown(tab, "You asked: “Other”");
    released.resolve();
    await tab.unrouteAll({ behavior: "wait" });

    // The manual's page loads afresh for each chat, so a question that has not left stays unsent.
    const isUnsent = SITE === "manual" && isHeld && !(isHeld === isQuestion && hasArrived);
    assert.equal(await articles(tab).count(), 2);
    await tab.goBack();
    if (isUnsent) await button(tab, "Send again").click();
    await answered(tab, id, text);
  }

  await assertStored(id, Object.keys(moments));
  await assertStored(other, ["Other"]);
});

test("Back shows nothing that was erased, also without a connection", async () => {
  const erasures = {
    message: (chat) => chat.eraseMessage(1),
    delete: (chat) => chat.delete(),
    purge: (chat) => chat.delete({ purge: true }),
    user: (_, user) => site.store.erase({ metadata: { user } }),
  };
  const { user, tab } = await visit();
  for (const erase of Object.values(erasures)) {
    const chat = site.store.context(randomUUID(), { metadata: { user } });
    await chat.append({ role: "user", content: "A secret" });
    await go(tab, chat.id);
    await eventually(async () => (await tab.getByText("A secret").count()) > 1, true);
    await erase(chat, user);
    await gone(tab, "A secret");
    const connected = tab.waitForResponse(/next-chat.*files=/);
    await tab.evaluate(() => (location.hash = "next-chat"));
    await connected;

    await tab.route(/\/chats/, (route) => route.abort());
    await tab.goBack();

    await shown(tab, "No connection");
    assert.doesNotMatch(await tab.content(), /A secret/);
    await tab.unrouteAll();
  }
});

test("a rejected message without an answer shows its reason", async () => {
  const { user, id, tab } = await visit();
  const chat = site.store.context(id, { metadata: { user } });
  await chat.append({ role: "user", content: "My password is 4711" });

  await chat.withdraw(1, "Please send no <b>passwords</b>.");

  await shown(tab, "Please send no <b>passwords</b>.");
  await look(tab, "rejected");
});

test("an approval without a response is not called a failure", async () => {
  const { tab } = await visit();
  await send(tab, `Please refund ${newOrder()}`);
  await button(tab, "Approve").waitFor();
  await tab.route(/chats\//, async (route) => {
    if (!isPost(route)) return route.continue();
    await route.fetch();
    await route.abort();
  });

  await button(tab, "Approve").click();

  await shown(tab, "may still happen");
  await shown(tab, "Here is the news");
});

test("a delete or a rename that fails in an outage never happens", ON_PYTHON, async () => {
  const { id, tab } = await visit();
  await ask(tab, id, "One");
  const changes = changesOf(tab);
  await site.killStore();
  try {
    await button(tab, "Rename").click();
    await dialog(tab).getByRole("textbox").fill("Mine");
    await tab.keyboard.press("Enter");
    await shown(tab, "Nothing was changed.");
    await button(tab, "Delete").click();
    await button(tab, "Delete chat").click();
    await shown(tab, "Deleting…");
    await shown(tab, "Nothing was changed.");
    await look(tab, "not-deleted");
  } finally {
    await site.startStore();
  }

  await gone(tab, "Trying again");
  const { status, title } = await info(id);
  assert.deepEqual([changes, status, title], [[], "active", "One"]);
});

test("a delete belongs to the chat in which it began", ON_PYTHON, async () => {
  const { user, id, tab } = await visit();
  const other = site.store.context(randomUUID(), { metadata: { user } });
  await other.append({ role: "user", content: "Other" });
  await ask(tab, id, "One");
  await tab.getByRole("link", { name: "Other" }).click();
  await button(tab, "Delete").click();
  await tab.goBack();
  await dialog(tab).waitFor({ state: "hidden" });

  const released = Promise.withResolvers();
  await tab.route(/\?check/, (route) => released.promise.then(() => route.continue()));
  await button(tab, "Delete").click();
  await button(tab, "Delete chat").click();
  await tab.getByRole("link", { name: "Other" }).click();
  released.resolve();

  await eventually(async () => (await info(id)).status, "tombstoned");
  await eventually(() => tab.locator("nav a").allInnerTexts(), ["Other"]);
  assert.equal(await tab.locator("h1").innerText(), "Other");
});

test(
  "Enter twice in an edit does not send the draft, and no edit is sent unchanged",
  ON_PYTHON,
  async () => {
    const { id, tab } = await visit();
    await ask(tab, id, "One");
    await field(tab).fill("A draft");
    await button(tab, "Edit").click();
    await button(tab, "Send").click();
    await draft(tab, "A draft");

    await button(tab, "Edit").click();
    await field(tab).fill("Two");
    await enterTwice(tab);

    await answered(tab, id, "Two");
    await draft(tab, "A draft");
    await assertStored(id, ["One", "Two"]);
  },
);

test("a refund is paid once, also after a restart of the app", ON_PYTHON, async () => {
  const { tab } = await visit();
  const order = newOrder();
  for (const result of ["is refunded", "was refunded before"]) {
    await send(tab, `Please refund ${order}`);
    await button(tab, "Approve").click();
    await shown(tab, `Here is the news: ${order} ${result}.`);
    await site.killApp();
    await site.startApp();
  }
});

test("a sign-in refuses a name of spaces, and reports an outage", ON_PYTHON, async () => {
  const { tab } = await visit();
  await profile.clearCookies();
  await tab.reload();
  const name = tab.getByLabel("Name", { exact: true });
  await name.fill("  ");
  await name.press("Enter");
  await shown(tab, "Type a name.");
  const posted = await tab.request.post(new URL("/login", tab.url()).href, { data: { name: " " } });
  assert.equal(posted.status(), 422);

  await tab.route("**/login", (route) => route.abort());
  await name.fill("Ada");
  await name.press("Enter");

  await shown(tab, "the app does not respond");
  await look(tab, "no-login");
});

test("a table breaks no number on a phone", ON_PYTHON, async () => {
  const { user, id, tab } = await visit();
  await tab.setViewportSize({ width: 375, height: 680 });
  const table = `${"| a ".repeat(6)}|\n${"|---".repeat(6)}|\n${"| 1,234,567.89 ".repeat(6)}|`;
  await site.store.context(id, { metadata: { user } }).append([
    { role: "user", content: "The sums?" },
    { role: "assistant", content: table },
  ]);

  const lines = await tab
    .locator("td")
    .first()
    .evaluate((cell) => {
      const range = new Range();
      range.selectNodeContents(cell);
      return range.getClientRects().length;
    });

  assert.equal(lines, 1);
  assert(await tab.evaluate(() => document.documentElement.scrollWidth <= innerWidth));
  await look(tab, "table");
});
