// A click does what the user saw, once: every button that writes, in a real browser.

import assert from "node:assert/strict";
import { after, afterEach, before, describe, test } from "node:test";

import { barriers, doubleClick, enterTwice, picture } from "./page.mjs";
import { open, startBrowser, startNode } from "./servers.mjs";

const GESTURES = {
  "a quick double click": (target) => doubleClick(target, 0),
  "a slow double click": doubleClick,
  "Enter twice": enterTwice,
};
/** Requests that only read, although they are no GET. */
const READS = /\/policies\/preview|\/accounts\/usage/;
let browser;
let node;
let chats = 0;

before(async () => ([browser, node] = await Promise.all([startBrowser(), startNode()])));
afterEach(() => Promise.all(browser.contexts().map((each) => each.close())));
after(() => Promise.all([browser?.close(), node?.stop()]));

async function addChat(settings = {}, texts = ["Where is my order?", "It is on its way."]) {
  const id = `chat-${(chats += 1)}`;
  await node.call("PUT", `/contexts/${id}`, settings);
  for (const [index, content] of texts.entries()) {
    const message = { role: index % 2 ? "assistant" : "user", content };
    await node.call("POST", `/contexts/${id}/messages`, { message });
  }
  return id;
}

/** Open a page. `page.writes` gets the method and the last word of the path of each write. */
async function visit(address, url = node.url) {
  const page = await open(browser, `${url}/#${address}`);
  page.writes = [];
  page.on("request", (request) => {
    const isRead = request.method() === "GET" || READS.test(request.url());
    if (isRead || request.postDataJSON()?.dry_run) return;
    page.writes.push(`${request.method()} ${new URL(request.url()).pathname.split("/").at(-1)}`);
  });
  return page;
}

const button = (page, name) => page.getByRole("button", { name, exact: true });
const details = (page, seq) => button(page.locator(`[data-seq="${seq}"]`), "Details");
const closeDialog = async (page) => {
  if (await page.getByRole("dialog").count()) await page.keyboard.press("Escape");
};

/** The tombstone may come before the response, which then moves on to the message's address. */
async function erased(page, id) {
  await page.waitForURL((url) => url.hash !== `#/${id}`);
  await page.getByText("This message was erased.").waitFor();
}

/** From now on, `page.wasDrawn()` says whether the page has had this text at any moment. */
async function watchFor(page, text) {
  await page.evaluate((text) => {
    const note = () => (window.wasDrawn ||= document.body.innerHTML.includes(text));
    new MutationObserver(note).observe(document.body, { subtree: true, childList: true });
    note();
  }, text);
  page.wasDrawn = () => page.evaluate(() => window.wasDrawn);
}

/** Click, and check that no button that destroys something is under the pointer or has the focus. */
async function ask(page, opener, confirmation) {
  const { x, y, width, height } = await opener.boundingBox();
  await opener.click();
  const danger = button(page, confirmation);
  const box = await danger.boundingBox();
  assert(box.y >= y + height || box.x >= x + width || box.x + box.width <= x);
  assert(await danger.evaluate((element) => element !== document.activeElement));
  return danger;
}

for (const [gesture, twice] of Object.entries(GESTURES)) {
  describe(gesture, () => {
    test("saves and removes a field once, and Save alone deletes nothing", async () => {
      const id = await addChat();
      const path = `/contexts/${id}/messages/2/metadata`;
      const stored = async () => (await node.call("PATCH", path, { metadata: {} })).metadata;
      await node.call("PATCH", path, { metadata: { rating: "down" } });
      const page = await visit(`/${id}`);
      await details(page, 2).click();
      const text = page.getByLabel("Text", { exact: true });
      assert.equal(await text.inputValue(), "down");
      assert(await button(page, "Save").isDisabled());
      await picture(page, "field");
      await text.fill("");
      await enterTwice(text, 0);
      assert.deepEqual(page.writes, []);

      await text.fill("up");
      await twice(button(page, "Save"));
      await page.getByText('"rating": "up"').waitFor();
      assert.deepEqual(await stored(), { rating: "up" });
      await twice(button(page, "Remove"));
      await page.getByText('"rating"').waitFor({ state: "detached" });
      assert.deepEqual([await stored(), page.writes], [{}, Array(2).fill("PATCH metadata")]);
    });

    test("hides, shows, clears and undoes once", async () => {
      const page = await visit(`/${await addChat({}, ["One.", "Two.", "Three."])}`);
      const steps = [
        ["Hide from the model", "2 of 3 messages"],
        ["Show to the model", "all 3 messages"],
        ["Clear the context up to here", "1 of 3 messages"],
        ["Undo the clearing from here on", "2 of 3 messages"],
      ];
      for (const [name, outcome] of steps) {
        await details(page, 2).click();
        await twice(button(page, name));
        await page.getByText(outcome).waitFor();
        await closeDialog(page);
      }
      await twice(button(page, "Undo"));
      await page.getByText("all 3 messages").waitFor();
      const cleared = Array(3).fill("PUT cleared");
      assert.deepEqual(page.writes, ["PUT hidden", "DELETE hidden", ...cleared]);
    });

    test("erases one message after asking, and Back does not draw it", async () => {
      const secret = `swordfish${chats}`;
      const [id, other] = [await addChat({}, [`It is ${secret}.`, "Noted."]), await addChat()];
      const page = await visit(`/${id}`);
      await details(page, 1).click();
      await twice(button(page, "Erase this message…"));
      assert.deepEqual(page.writes, []);
      if (await button(page, "Keep the message").count())
        await button(page, "Keep the message").click();
      await twice(await ask(page, button(page, "Erase this message…"), "Erase for good"));
      await erased(page, id);
      await watchFor(page, secret);

      await page.goBack();
      await page.getByText("This message was erased.").waitFor();
      await page.locator(`.list a[href="#/${other}"]`).click();
      await page.locator("article").getByText("on its way").waitFor();
      await page.goBack();
      await page.getByText("This message was erased.").waitFor();
      assert.deepEqual([await page.wasDrawn(), page.writes], [false, ["DELETE 1"]]);
    });

    test("names the facts that an erasure takes, and keeps one of them", async () => {
      const user = `user-${chats}`;
      const policy = { strategy: "auto", recall: { scope: "user" } };
      const id = await addChat({ policy, metadata: { user } }, ["typo", "Pardon?", "Remember:"]);
      for (const text of ["Is allergic to peanuts.", "Likes typos."]) {
        await node.call("POST", `/profile?context=${id}`, { text });
      }
      const page = await visit(`/${id}`);
      await details(page, 1).click();
      const erase = await ask(page, button(page, "Erase this message…"), "Erase for good");
      const facts = page.getByRole("list", { name: "Facts that go with it" }).getByRole("listitem");
      assert.equal(await facts.count(), 2);
      const place = await erase.boundingBox();
      await twice(button(facts.filter({ hasText: "peanuts" }), "Keep"));
      await button(page, "Kept").waitFor();
      assert.deepEqual(await erase.boundingBox(), place);
      await picture(page, "lost-facts");
      assert.deepEqual(await barriers(page), []);

      await twice(erase);
      await erased(page, id);
      await page.goBack();
      await button(page, "profile").click();
      await page.getByRole("dialog").getByText("peanuts").waitFor();
      assert.equal(await page.getByRole("dialog").getByText("Likes typos.").count(), 0);
      assert.deepEqual(page.writes, ["POST profile", "DELETE 1"]);
    });

    test("sets no retention before the user has seen the expiry", async () => {
      const id = await addChat({}, [`It is marlin${chats}.`]);
      const page = await visit("/");
      await page.locator(`.list a[href="#/${id}"]`).click();
      await button(page, "no expiry").click();
      await page.getByLabel("Idle time").fill("1s");
      await enterTwice(page.getByLabel("Idle time"));
      await page.getByText("will be erased for good within a minute").waitFor();
      await picture(page, "expiry");
      assert.deepEqual(await barriers(page), []);
      await page.getByLabel("Idle time").fill("30d");
      await twice(button(page, "Save"));
      await page.getByText("will be erased for good on").waitFor();
      assert.deepEqual(page.writes, []);

      await twice(button(page, "Let it expire"));
      await page.getByRole("button", { name: /^expires \d/ }).waitFor();
      await closeDialog(page);
      await page.getByRole("button", { name: /^expires \d/ }).click();
      await page.getByLabel("Idle time").fill("forever");
      await twice(button(page, "Save")); // A longer time needs no question.
      await button(page, "no expiry").waitFor();
      assert.deepEqual(page.writes, Array(2).fill(`PUT ${id}`));
    });

    test("applies a budget once", async () => {
      const id = await addChat();
      const page = await visit(`/${id}`);
      await button(page, "Try a policy").click();
      await page.getByLabel("Budget in tokens").fill("900");
      await twice(button(page, "Use it for this conversation"));
      await page.locator(".window-bar p").getByText("of 900 tokens").waitFor();
      assert.deepEqual(page.writes, [`PUT ${id}`]);
    });

    test("adds one fact and forgets one, which Back does not draw", async () => {
      const user = `user-${chats}`;
      const policy = { strategy: "auto", recall: { scope: "user" } };
      const id = await addChat({ policy, metadata: { user } });
      const path = `/profile?metadata.user=${user}`;
      for (const text of ["Has a cat.", "Has a dog."]) await node.call("POST", path, { text });
      const page = await visit("/");
      await page.locator(`.list a[href="#/${id}"]`).click();
      await button(page, "profile").click();
      await page.getByRole("textbox", { name: "Fact" }).fill("Lives in Oslo.");
      await twice(button(page, "Add"));
      await page.getByRole("listitem").getByText("Oslo").waitFor();

      const forget = await ask(page, button(page, "Forget…").first(), "Forget for good");
      await picture(page, "forgetting");
      await twice(forget);
      await page.getByText("Has a cat.").waitFor({ state: "detached" });
      await watchFor(page, "Has a cat.");
      await page.goBack();
      await page.getByRole("heading", { name: "Overview" }).waitFor();
      const texts = (await node.call("GET", path)).entries.map(({ text }) => text);
      assert.deepEqual(texts, ["Has a dog.", "Lives in Oslo."]);
      assert.deepEqual([await page.wasDrawn(), page.writes], [false, ["POST profile", "DELETE 1"]]);
    });

    test("erases a user once, and Back does not draw their words", async () => {
      const [user, secret] = [`user-${chats}`, `tuna${chats}`];
      const id = await addChat({ metadata: { user } }, [`It is ${secret}.`]);
      const page = await visit(`/${id}`);
      await page.locator("article").getByText(secret).waitFor();
      await page.getByRole("link", { name: "Privacy" }).click();
      await page.getByLabel("Its value").fill(user);
      await twice(button(page, "Find"));
      await page.getByText("Found 1 conversation").waitFor();
      assert.deepEqual(page.writes, []);
      // The page must drop the words by itself, even if it cannot read the list again.
      await page.route(/\/v1\/contexts\?/, (route) => route.abort());
      await twice(button(page, "Erase 1 conversation for good"));
      await page.getByText("Erased 1 conversation").waitFor();
      await page.getByText(secret).waitFor({ state: "detached" });
      await watchFor(page, secret);

      await page.goBack();
      await page.getByText("There is no conversation with this id.").waitFor();
      assert.deepEqual([await page.wasDrawn(), page.writes], [false, ["POST erasures"]]);
    });

    test("erases a user's usage once", async () => {
      const [id, user] = [`paid-${chats}`, `user-${(chats += 1)}`];
      const message = { id: "q", role: "user", content: "Hello" };
      const turn = { message, token: "t", account: "acme" };
      await node.call("POST", `/contexts/${id}/turns?create=true&user=${user}`, turn);
      await node.call("POST", "/erasures", { metadata: { user }, keep_usage: true });
      const page = await visit("/");
      await page.getByRole("link", { name: "Privacy" }).click();
      await page.getByLabel("Its value").fill(user);
      await button(page, "Find").click();
      await twice(button(page, "Erase the user's usage for good"));
      await button(page, "Download the receipt").waitFor();
      await watchFor(page, `<bdi>${user}</bdi>`);
      await page.goBack();
      await page.getByRole("heading", { name: "Heaviest accounts" }).waitFor();
      assert.deepEqual([await page.wasDrawn(), page.writes], [false, ["POST erasures"]]);
    });
  });
}

test("the samples are loaded once, whatever the gesture", async (context) => {
  const empty = await startNode();
  context.after(empty.stop);
  for (const twice of Object.values(GESTURES)) {
    const page = await visit("/", empty.url);
    await twice(button(page, "Load two sample conversations"));
    await page.locator("article").first().waitFor();
    assert.equal(page.writes.filter((write) => write.startsWith("PUT")).length, 2);
    await page.close();
    await empty.call("POST", "/erasures", { prefix: "sample-" });
  }
});

test("an erasure takes no conversation that the user has not seen", async () => {
  const settings = { metadata: { user: "eve" } };
  const ids = [await addChat(settings), await addChat(settings)];
  const page = await visit("privacy");
  await page.getByLabel("Its value").fill("eve "); // As it was pasted.
  await button(page, "Find").click();
  await button(page, "Erase 2 conversations for good").waitFor();
  ids.push(await addChat(settings));

  await doubleClick(button(page, "Erase 2 conversations for good"));
  await page.getByRole("alert").getByText("Nothing was erased").waitFor();
  await picture(page, "outdated-erasure");
  const left = async () => (await node.call("GET", "/contexts?metadata.user=eve")).contexts;
  assert.equal((await left()).length, 3);

  await button(page, "Find").click();
  await button(page, "Erase 3 conversations for good").click();
  await page.getByText("Erased 3 conversations").waitFor();
  assert.deepEqual(await left(), []);
});
