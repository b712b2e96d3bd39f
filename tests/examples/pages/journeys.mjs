// What must hold on every page, and on the two examples. test_journeys.py runs this for each site.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { after, afterEach, before, test } from "node:test";

import {
  button,
  DEADLINE_MS,
  eventually,
  field,
  picture,
} from "../../../examples/chat-nextjs/test/page.mjs";
import { SITE, startSite } from "./sites.mjs";

const ON_EXAMPLES = { skip: !["python", "nextjs"].includes(SITE) };
const ON_PYTHON = { skip: SITE !== "python" };
const APPROVE = /^(Approve|Allow)$/;

let site, profile;
const errors = [];

before(async () => void (site = await startSite()));
afterEach(async () => {
  await profile?.close();
  assert.deepEqual(errors.splice(0), []);
});
after(() => site.stop());

/** A new browser with a new user. Returns that user, and a tab on a chat that does not exist yet. */
async function visit() {
  const [user, id] = [randomUUID(), randomUUID()];
  profile = await site.browser.newContext({ viewport: { width: 1100, height: 680 } });
  profile.setDefaultTimeout(DEADLINE_MS);
  profile.on("weberror", (event) => errors.push(event.error().message));
  // All tabs of a headless browser are visible, so `show` stands in for a click on a tab.
  await profile.addInitScript(() => {
    const get = () => (window.isHidden ? "hidden" : "visible");
    Object.defineProperty(document, "visibilityState", { get });
  });
  await site.signIn(profile, user);
  return { user, id, tab: await openTab(id) };
}

async function openTab(id) {
  const tab = await profile.newPage();
  await go(tab, id);
  return tab;
}

/** Load a chat's page afresh, and wait until it has connected. */
async function go(tab, id) {
  await tab.goto("about:blank");
  const connected = tab.waitForResponse(/\?files=/);
  await tab.goto(site.urlOf(id));
  await connected;
}

const show = (tab, isVisible) =>
  tab.evaluate((isHidden) => {
    window.isHidden = isHidden;
    document.dispatchEvent(new Event("visibilitychange"));
  }, !isVisible);

async function send(tab, text) {
  await field(tab).fill(text);
  await field(tab).press("Enter");
}

const shown = (tab, text) => tab.getByText(text).first().waitFor();
const gone = (tab, text) => tab.getByText(text).first().waitFor({ state: "hidden" });
const draft = (tab, text) => eventually(() => field(tab).inputValue(), text);
const look = (tab, name) => picture(tab, `${SITE}-${name}`);
const typedInBrowser = (tab) => tab.evaluate(() => JSON.stringify(localStorage));

const info = (id) =>
  site.store
    .context(id)
    .info()
    .catch(({ name }) => assert.equal(name, "NotFound"));

async function answered(tab, id, question) {
  await shown(tab, `You asked: “${question}”`);
  await eventually(async () => (await info(id)).turn.state, "completed");
}

async function ask(tab, id, question) {
  await send(tab, question);
  await answered(tab, id, question);
}

/** Check that a chat has these questions on all its branches, each with one answer. */
async function assertStored(id, questions) {
  const { messages } = await site.store.context(id).page({ branch: "all" });
  const said = messages.map(({ role, parts }) => (role === "user" ? parts[0].text : role));
  assert.deepEqual(
    said,
    questions.flatMap((text) => [text, "assistant"]),
  );
}

const isPost = (route) => route.request().method() === "POST";

/** Send a question whose request fails. */
async function sendInVain(tab, text) {
  await tab.route(/chats\//, (route) => (isPost(route) ? route.abort() : route.continue()));
  await send(tab, text);
  await shown(tab, "Not sent");
  await tab.unrouteAll();
}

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

  await sendAndReload("Before it leaves", () => {});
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
  const { user, id, tab } = await visit();
  await field(tab).fill("Ada's question");
  await site.signIn(profile, randomUUID());
  const checked = tab.waitForResponse(/\?check/);
  await tab.keyboard.press("Enter");
  await checked;

  await site.signIn(profile, user);
  await go(tab, id);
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

test("refunds have true states, and are paid once", ON_EXAMPLES, async () => {
  const { tab } = await visit();
  const approve = () => tab.getByRole("button", { name: APPROVE }).first().click();
  await send(tab, "A refund for B-1 and B-2");
  await approve();
  await shown(tab, /approved, and waiting/i);
  await look(tab, "approved");
  await approve();
  await shown(tab, /B-2 is refunded|money is on its way/);

  await button(tab, "Regenerate").dblclick();
  await approve();
  await shown(tab, /approved, and waiting/i);
  await approve();
  await shown(tab, "was refunded before");
  await shown(tab, "2 of 2");

  await send(tab, "A refund for B-3");
  await approve();
  await shown(tab, /^running$/i);
  await site.killApp();
  await site.startApp();
  await shown(tab, /^outcome unknown$/i);
  await shown(tab, "A call may have taken effect");
  await look(tab, "unknown");
});

test("each tab shows how full the window is", ON_EXAMPLES, async () => {
  const { id, tab } = await visit();
  const watcher = await openTab(id);
  for (const question of ["One", "Two"]) {
    await ask(tab, id, question);
    const { used_tokens, token_budget } = await info(id);
    for (const each of [tab, watcher]) {
      const size = () => each.getByRole("meter").evaluate(({ value, max }) => [value, max]);
      await eventually(size, [used_tokens, token_budget]);
    }
  }
  await look(tab, "window");
});

test("a denial that comes after an approval says so", ON_EXAMPLES, async () => {
  const { id, tab } = await visit();
  await send(tab, "A refund for C-1");
  await button(tab, "Deny").waitFor();
  await show(tab, false);
  const other = await openTab(id);
  await other.getByRole("button", { name: APPROVE }).click();
  await shown(other, /C-1 is refunded|money is on its way/);

  await button(tab, "Deny").click();

  await shown(tab, "already approved");
});

test("an edit keeps the draft, and a new chat with one is listed", ON_EXAMPLES, async () => {
  const { id, tab } = await visit();
  await ask(tab, id, "One");
  await field(tab).fill("A draft");
  await button(tab, "Edit").click();
  await button(tab, "Cancel").click();
  await draft(tab, "A draft");

  await go(tab, randomUUID());
  await sendInVain(tab, "Unsent");
  await tab.getByRole("link", { name: "One" }).click();
  await draft(tab, "A draft");
  await look(tab, "drafts");
  await tab.getByRole("link", { name: "Draft: Unsent" }).click();
  await button(tab, "Send again").click();
  await shown(tab, "You asked: “Unsent”");
});

test("a message that is too large stays, with a reason for its user", async () => {
  const { tab } = await visit();
  await send(tab, "x".repeat(1_100_000)); // nginx takes 1 MiB.
  await shown(tab, SITE === "useLiveChat" ? "Not sent" : "This message is too large.");
  await button(tab, "Discard").click();
  await gone(tab, "Not sent");
});

test("a rename and a delete reach the list of another tab", ON_EXAMPLES, async () => {
  const { id, tab } = await visit();
  await ask(tab, id, "One");
  const other = await openTab(randomUUID());
  const title = `${"x".repeat(99)}🥶`;
  tab.on("dialog", (dialog) => dialog.accept(`${title}!`));

  await tab.getByRole("link", { name: "One" }).hover();
  await button(tab, "Rename").click();
  if (SITE === "nextjs") await tab.keyboard.type(`${title}\n`);
  await other.getByRole("link", { name: title }).waitFor();
  await tab.getByRole("button", { name: /^Delete/ }).click();
  if (SITE === "nextjs") await button(tab.getByRole("dialog"), "Delete chat").click();

  await gone(other, title);
});

test("in an outage, the header and Delete mean the same chat", ON_PYTHON, async () => {
  const { user, id, tab } = await visit();
  for (let number = 1; number <= 102; number++) {
    const chat = site.store.context(`${id}-${number}`, { metadata: { user } });
    await chat.append({ role: "user", content: `Chat ${number}` });
  }
  await ask(tab, id, "One");
  await button(tab, "Older chats").click();
  await eventually(() => tab.locator("nav a").count(), 103);

  await site.killStore();
  try {
    await tab.getByRole("link", { name: "Chat 102" }).click();
    await tab.locator("h1", { hasText: "Chat 102" }).waitFor({ state: "attached" });
    assert(await button(tab, "Delete").isHidden());
    await tab.reload();
    await shown(tab, "Your chats cannot be loaded.");
    await look(tab, "no-list");
  } finally {
    await site.startStore();
  }
  await tab.getByRole("heading", { name: "Chat 102" }).waitFor();
});

test("a question outlives an expired sign-in", ON_PYTHON, async () => {
  const { user, id, tab } = await visit();
  await ask(tab, id, "One");
  await field(tab).fill("Two");
  await profile.clearCookies();
  await tab.keyboard.press("Enter");

  await tab.getByLabel("Name").fill(user);
  await button(tab, "Sign in").click();
  await tab.getByRole("link", { name: "One" }).click();
  await button(tab, "Send again").click();

  await answered(tab, id, "Two");
  await assertStored(id, ["One", "Two"]);
});

test("a sign-out removes what was typed, in all tabs", ON_PYTHON, async () => {
  const { id, tab } = await visit();
  await ask(tab, id, "One");
  await sendInVain(tab, "Unsent");
  await field(tab).fill("A draft");

  await button(await openTab(randomUUID()), "Sign out").click();

  await button(tab, "Sign in").waitFor();
  assert.doesNotMatch(await typedInBrowser(tab), /Unsent|A draft/);
});

test("a growing answer and a variant keep what is open and focused", ON_PYTHON, async () => {
  const { id, tab } = await visit();
  await send(tab, "One");
  await shown(tab, "Thinking");
  await tab.locator("summary").dispatchEvent("pointerdown");
  await answered(tab, id, "One");
  assert(await tab.getByText("This person is new").isVisible());
  assert.equal(await tab.locator("details[open]").count(), 1);

  await button(tab, "Regenerate").click();
  await button(tab, "Previous variant").press("Enter");
  await shown(tab, "1 of 2");
  assert.equal(await tab.locator(":focus").getAttribute("aria-label"), "Previous variant");
});
