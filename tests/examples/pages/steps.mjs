// The steps of the journeys. Importing this starts the site for the tests of a file.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { after, afterEach, before } from "node:test";

import {
  DEADLINE_MS,
  eventually,
  field,
  picture,
} from "../../../examples/chat-nextjs/test/page.mjs";
import { SITE, startSite } from "./sites.mjs";

export let site, profile;
const errors = [];

before(async () => void (site = await startSite()));
afterEach(async () => {
  await profile?.close();
  assert.deepEqual(errors.splice(0), []);
});
after(() => site.stop());

/** A new browser with a new user. Returns that user, and a tab on a chat that does not exist yet. */
export async function visit() {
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

export async function openTab(id) {
  const tab = await profile.newPage();
  await go(tab, id);
  return tab;
}

/** Load a chat's page afresh, and wait until it has connected. */
export async function go(tab, id) {
  await tab.goto("about:blank");
  const connected = tab.waitForResponse(/\?files=/);
  await tab.goto(site.urlOf(id));
  await connected;
}

export const show = (tab, isVisible) =>
  tab.evaluate((isHidden) => {
    window.isHidden = isHidden;
    document.dispatchEvent(new Event("visibilitychange"));
  }, !isVisible);

export async function send(tab, text) {
  await field(tab).fill(text);
  await field(tab).press("Enter");
}

export const shown = (tab, text) => tab.getByText(text).first().waitFor();
export const gone = (tab, text) => tab.getByText(text).first().waitFor({ state: "hidden" });
export const draft = (tab, text) => eventually(() => field(tab).inputValue(), text);
export const look = (tab, name) => picture(tab, `${SITE}-${name}`);
export const typedInBrowser = (tab) => tab.evaluate(() => JSON.stringify(localStorage));

export const info = (id) =>
  site.store
    .context(id)
    .info()
    .catch(({ name }) => assert.equal(name, "NotFound"));

export async function answered(tab, id, question) {
  await shown(tab, `You asked: “${question}”`);
  await eventually(async () => (await info(id)).turn.state, "completed");
}

export async function ask(tab, id, question) {
  await send(tab, question);
  await answered(tab, id, question);
}

/** Check that a chat has these questions on all its branches, each with one answer. */
export async function assertStored(id, questions) {
  const { messages } = await site.store.context(id).page({ branch: "all" });
  const said = messages.map(({ role, parts }) => (role === "user" ? parts[0].text : role));
  assert.deepEqual(
    said,
    questions.flatMap((text) => [text, "assistant"]),
  );
}

export const isPost = (route) => route.request().method() === "POST";

/** Send a question whose request fails. */
export async function sendInVain(tab, text) {
  await tab.route(/chats\//, (route) => (isPost(route) ? route.abort() : route.continue()));
  await send(tab, text);
  await shown(tab, "Not sent");
  await tab.unrouteAll();
}
