// The daily limits of guests.

import assert from "node:assert/strict";
import { test } from "node:test";

import { ask, confirm, DEADLINE_MS, ready, reload, send } from "./page.mjs";
import { start } from "./servers.mjs";

test("neither an erasure nor a new cookie gets around the daily limits", async (t) => {
  const servers = await start({ ANSWERS_PER_GUEST: "2", ANSWERS_OF_ALL_GUESTS: "3" });
  t.after(() => servers.stop());
  async function newGuest() {
    const page = await (await servers.browser.newContext()).newPage();
    page.setDefaultTimeout(DEADLINE_MS);
    await page.goto(servers.chatUrl);
    await ready(page);
    return page;
  }

  const ada = await newGuest();
  await ask(ada, "One");
  await ask(ada, "Two");
  await Promise.all([
    ada.waitForEvent("load"),
    confirm(ada, ada.locator("nav footer"), "Erase my data"),
  ]);
  await ready(ada);
  await send(ada, "Three");
  await ada.getByText("Not sent. You have reached your limit of 2 answers.").waitFor();
  await reload(ada);
  await ada.getByText("Not sent.").waitFor();
  assert.deepEqual(await ada.locator(".bubble").allInnerTexts(), ["Three"]);

  const bob = await newGuest();
  await ask(bob, "One");
  await send(bob, "Two");
  await bob.getByText("Not sent. Your account has reached its limit of 3 answers.").waitFor();
});
