// The console shows no old data as new, and works with any key, in a real browser.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, afterEach, before, test } from "node:test";

import { enterKey, picture, show } from "./page.mjs";
import { open, startBrowser, startNode, STORE } from "./servers.mjs";

const KEY = `cs_test_${"x".repeat(43)}`;
const folder = mkdtempSync(join(tmpdir(), "console-"));
const keysFile = ["--api-keys-file", join(folder, "keys.jsonl")];
const createKey = (...flags) =>
  `${execFileSync(STORE, ["keys", "create", ...flags, ...keysFile], { stdio: "pipe" })}`.trim();
const READER = createKey("--name", "reader", "--scope", "read");
const SLOW = createKey("--name", "slow", "--requests-per-second", "2");
let browser;
let node;

before(async () => {
  const settings = { keys: `${KEY}=read+write+admin`, options: keysFile };
  [browser, node] = await Promise.all([startBrowser(), startNode(settings)]);
});
afterEach(() => Promise.all(browser.contexts().map((each) => each.close())));
after(async () => {
  await Promise.all([browser?.close(), node?.stop()]);
  rmSync(folder, { recursive: true });
});

const append = (id, ...texts) =>
  node.call("POST", `/contexts/${id}/messages?create=true`, {
    messages: texts.map((content) => ({ role: "user", content })),
  });

async function visit(hash, key = KEY) {
  const page = await open(browser, `${node.url}/#${hash}`);
  await enterKey(page, key);
  return page;
}

test("text that is erased elsewhere leaves open lists and searches", async () => {
  await append("secret", "My password is swordfish.", "Forget that.");
  await Promise.all(Array.from({ length: 55 }, (_, at) => append(`newer-${at}`, "Hello.")));
  const [list, search, dialog] = [await visit("/"), await visit("/"), await visit("/secret")];
  await list.getByRole("button", { name: "Show more" }).click();
  await search.getByRole("searchbox").fill("password");
  await dialog.getByRole("button", { name: "Search" }).click();
  await dialog.keyboard.type("password");
  await list.locator(".list").getByText("swordfish").waitFor();
  for (const page of [search, dialog]) await page.locator(".matches mark").waitFor();

  await node.call("DELETE", "/contexts/secret/messages/1");
  for (const page of [list, search, dialog]) {
    await page.getByText("swordfish").first().waitFor({ state: "detached" });
  }
  await list.locator(".list").getByText("secret").waitFor();
});

test("the pages of a frozen node say so, and go on when it thaws", async (t) => {
  await append("cold", "Hello.");
  const [cluster, reader] = [await visit("cluster"), await visit("/cold")];
  await cluster.getByRole("heading", { name: "is ready" }).waitFor();
  await reader.getByText("The model gets the only message").waitFor();

  node.signal("SIGSTOP");
  t.after(() => node.signal("SIGCONT"));
  await cluster.getByRole("heading", { name: "The node does not respond." }).waitFor();
  assert.doesNotMatch(await cluster.locator("body").innerText(), /ready/);
  await reader.getByText(/does not respond. This is the state of \d/).waitFor();
  await reader.getByText("This page may be out of date.").waitFor();
  await picture(reader, "frozen");

  node.signal("SIGCONT");
  await append("cold", "Hello again.");
  await cluster.getByRole("heading", { name: "is ready" }).waitFor();
  await reader.getByText("The model gets all 2 messages").waitFor();
  await reader.getByRole("alert").waitFor({ state: "detached" });
});

test("scrolling back goes on after a request has failed", async () => {
  await append("scrolled", ...Array.from({ length: 70 }, (_, at) => `Message ${at + 1}.`));
  const page = await visit("/");
  await page.route(/before_seq=41/, (route) => route.abort(), { times: 1 });
  const failed = page.waitForEvent("requestfailed", (request) => /=41/.test(request.url()));
  await page.goto(`${node.url}/#/scrolled`);
  await page.locator(".scroll").evaluate((list) => list.scrollTo(0, -list.scrollHeight));
  await failed;
  await page.locator('[data-seq="20"]').waitFor();
  assert.equal(await page.getByRole("main").getByRole("alert").count(), 0);
});

test("a search tells metadata from words, says what it leaves out, and finds deleted ids", async () => {
  await node.call("PUT", "/contexts/lee", { metadata: { user: "Ann Lee" } });
  await append("lee", "Use retries=2 there.", ...Array(74).fill("A parcel."));
  await append("gone", "Goodbye.");
  await node.call("DELETE", "/contexts/gone");
  const page = await visit("/");
  const search = (text) => page.getByRole("searchbox").fill(text);
  const matches = page.getByRole("region", { name: "Messages" });

  await search("retries=2");
  await matches.locator("mark", { hasText: "retries" }).waitFor();
  await search("user=Ann Lee");
  await page.locator(".list li:only-child", { hasText: "lee" }).waitFor();
  await search("user=Ann Lee parcel");
  await matches.getByText("These are the best 20 matches").waitFor();
  await picture(page, "matches");
  await matches.getByRole("button", { name: "Show more matches" }).click();
  await matches.getByRole("link").nth(73).waitFor();
  await search("gone");
  await page.locator(".list li:only-child", { hasText: "deleted" }).waitFor();
});

test("a key that only reads can export, is offered no write, and can be changed", async () => {
  await node.call("PUT", "/contexts/read", { metadata: { user: "bo" } });
  await append("read", "Hello.");
  const page = await open(browser, `${node.url}/#/read`);
  await enterKey(page, `${READER}é`);
  await page.getByText("This has characters that no key has.").waitFor();
  await page.getByLabel("API key").fill(`\u200b${READER}`);
  await page.keyboard.press("Enter");

  await page.getByRole("button", { name: "Details" }).click();
  assert.deepEqual(await page.getByRole("dialog").getByRole("button").allInnerTexts(), ["×"]);
  await page.keyboard.press("Escape");
  await page.getByRole("button", { name: "Try a policy" }).click();
  await page.getByText("Your key may try settings, but not apply them.").waitFor();
  await page.getByText("No setting changes.").waitFor();
  await page.keyboard.press("Escape");
  assert.equal(await page.getByRole("button", { name: "no expiry" }).count(), 0);
  await page.getByRole("link", { name: "Privacy" }).click();
  await page.getByLabel("Its value").fill("bo");
  await Promise.all([page.waitForEvent("download"), page.keyboard.press("Enter")]);
  await picture(page, "reading-key");
  assert.equal(await page.getByRole("alert").count(), 0);

  await page.getByRole("button", { name: "Change key" }).click();
  await enterKey(page, KEY);
  await page.getByRole("heading", { name: "Export or erase a user" }).waitFor();
});

test("a key with two requests a second gets the overview", async () => {
  await Promise.all(Array.from({ length: 20 }, (_, at) => append(`busy-${at}`, "Hello.")));
  const page = await visit("/", SLOW);
  await page.getByRole("heading", { name: "Recent chats" }).waitFor({ timeout: 60_000 });
});

test("the audit trail counts a purge's messages, and finds an erasure by its user", async () => {
  await node.call("PUT", "/contexts/of-cy", { metadata: { user: "cy" } });
  await append("of-cy", "One.", "Two.");
  await node.call("POST", "/erasures", { metadata: { user: "cy" } });
  const page = await visit("privacy");
  await page.getByRole("row", { name: /purgeContext .* 2 messages/ }).waitFor();
  await page.getByLabel("Id of a conversation").fill("user=cy");
  await page.keyboard.press("Enter");
  await page.locator("tbody tr:only-child", { hasText: "eraseContexts" }).waitFor();
});

test("a chat that is purged behind another tab leaves it, and is not mixed with a new one", async () => {
  await append("reborn", "My password is marlin.");
  const page = await visit("/reborn");
  const said = (text) => page.locator("article", { hasText: text });
  const purge = () => node.call("DELETE", "/contexts/reborn?purge=true");
  await said("marlin").waitFor();

  await show(page, false);
  await purge();
  await append("reborn", "A second life.");
  await show(page, true);
  await said("A second life.").waitFor();
  assert.equal(await said("marlin").count(), 0);

  await show(page, false);
  await purge();
  await show(page, true);
  await page.getByText("There is no conversation with this id.").waitFor();
  assert.doesNotMatch(await page.getByRole("main").innerText(), /second life|Reconnecting/);
});
