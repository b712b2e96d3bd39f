// Running and earlier answers in the console, in a real browser.

import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import { after, afterEach, before, test } from "node:test";

import { calls, question, says, startApp, tool } from "./app.mjs";
import { barriers, isOnScreen, picture } from "./page.mjs";
import { open, startBrowser, startNode } from "./servers.mjs";

const SAW = { name: "What the model saw" };
let browser;
let node;

before(async () => ([browser, node] = await Promise.all([startBrowser(), startNode()])));
afterEach(() => Promise.all(browser.contexts().map((each) => each.close())));
after(() => Promise.all([browser?.close(), node?.stop()]));

const append = (id, body) => node.call("POST", `/contexts/${id}/messages?create=true`, body);

/** Append a question and its answer, which names the window that it has answered. */
async function exchange(id, asked, content) {
  const { version } = await append(id, { message: { role: "user", content: asked } });
  await append(id, { message: { role: "assistant", content }, window_version: version });
  return version;
}

/** Without a `format`, it is the one that the app has read. */
async function copiedRequest(page, format) {
  await page.getByRole("button", { name: "Request" }).click();
  if (format) await page.getByLabel("Format").selectOption(format);
  await page.getByRole("button", { name: "Copy" }).click();
  await page.getByText("Copied").waitFor();
  const copied = await page.evaluate(() => navigator.clipboard.readText());
  assert.equal(await page.locator(".request").textContent(), copied);
  await page.keyboard.press("Escape");
  return JSON.parse(copied);
}

test("a real turn is watched, and each earlier request is the one that the model got", async (t) => {
  const app = await startApp(node.url, "support");
  t.after(app.stop);
  const permissions = ["clipboard-read", "clipboard-write"];
  await node.call("PUT", "/contexts/support", {});
  const page = await open(browser, `${node.url}/#/support`, { permissions });
  await page.getByText("There are no messages yet.").waitFor();
  const article = (hasText) => page.locator("article", { hasText });
  const tools = {
    track: tool("Say where an order is.", () => Promise.reject(new Error("The carrier is down."))),
    refund: tool("Pay an order back.", async () => "Paid back.", { needsApproval: true }),
  };
  const first = { instructions: "You help with orders." };

  // The model goes on only when the page shows its words, and ends before any save.
  const watcher = new EventEmitter();
  const pieces = ["Hello,", " how", " can", " I", " help?"];
  app.script.push(async function* () {
    for (const content of pieces) {
      const shown = once(watcher, "shown");
      yield { content };
      await shown;
    }
  });
  const streamed = app.post(question("q1", "Hi."), first, { tools });
  for (const count of pieces.keys()) {
    const text = pieces.slice(0, count + 1).join("");
    await article("being written").getByText(text, { exact: true }).waitFor({ timeout: 8_000 });
    await page.getByText("An answer is running").waitFor();
    watcher.emit("shown");
  }
  await streamed;
  await page.getByText("An answer is running").waitFor({ state: "detached" });

  app.script.push(calls("track"), calls("refund"));
  const passages = [{ text: "Refunds take three days.", title: "Refunds" }];
  await app.post(question("q2", "Refund order 4411."), first, { tools, passages });
  await page.getByText("Paused for an approval").waitFor();
  await page.locator("summary", { hasText: "refund waits for an approval" }).waitFor();
  await page.locator("summary .unwell", { hasText: "Error" }).waitFor();
  await page.locator("summary", { hasText: "Source Refunds" }).waitFor();
  assert.equal(await article("being written").count(), 0);
  await picture(page, "paused");
  assert.deepEqual(await barriers(page), []);
  app.script.push(says("It is paid back."));
  await app.post(await app.approved(), first, { tools });
  await article("It is paid back.").waitFor();
  await page.getByText("Paused for an approval").waitFor({ state: "detached" });

  const second = { instructions: "You help with orders. Be very brief." };
  const fewer = { tools: { track: tools.track } };
  app.script.push(async function* () {
    yield { content: "Let me" };
    await once(watcher, "never");
  });
  await app.post(question("q3", "And order 4412?"), second, { ...fewer, answerMs: 1_000 });
  await article("Let me").getByText("failed", { exact: true }).waitFor();
  await article("Let me").getByText("no progress for 1000 ms").waitFor();
  await picture(page, "failed");

  app.script.push(says("Goodbye."));
  await app.post(question("q4", "Never mind."), { instructions: "Say goodbye." }, { tools: {} });
  await article("Goodbye.").waitFor();

  const { messages } = await node.call("GET", "/contexts/support/messages");
  const steps = messages.filter(({ role }) => role === "assistant");
  assert.equal(steps.length, app.requests.length);
  for (const [index, { seq }] of steps.entries()) {
    await page.locator(`[data-seq="${seq}"]`).getByRole("button", SAW).click();
    await page.getByText(`For answer #${seq}:`).waitFor();
    const received = app.requests[index];
    assert.deepEqual(await app.resend(await copiedRequest(page)), received, `#${seq}`);
    // The AI SDK has its own words for a tool's error, so only the first requests are equal.
    if (index > 1) continue;
    const { messages, tools } = received;
    assert.deepEqual(await copiedRequest(page, "openai"), { messages, tools });
  }
  await page.locator('[data-seq="4"]').getByRole("button", SAW).click();
  await page.waitForURL(/answer=4$/);
  await page.reload();
  await page.getByText("1 passage").click();
  await page.locator(".recalled-block pre", { hasText: passages[0].text }).waitFor();
  await page.getByText("With instructions").click();
  await page.getByText(first.instructions, { exact: true }).waitFor();
  await picture(page, "answer");
  await page.getByRole("button", { name: "Request" }).click();
  await page.locator(".request", { hasText: "Pay an order back." }).waitFor();
  await picture(page, "request");
  assert.deepEqual(await barriers(page), []);
  assert.deepEqual(page.problems, []);
});

test("a call that waits for a person and a tool's error stand out in any format", async () => {
  const path = "/contexts/plain/turns";
  const tools = [{ name: "pay", input_schema: { type: "object" }, needs_approval: true }];
  const message = { id: "q", role: "user", content: "Pay the bill." };
  await node.call("POST", `${path}?create=true`, { token: "t", settings: { tools }, message });
  const page = await open(browser, `${node.url}/#/plain`);
  const write = (role, part) =>
    node.call("POST", `${path}/t/messages`, { messages: [{ role, content: [part] }] });

  await write("assistant", { type: "tool_use", id: "a", name: "look", input: {} });
  await page.locator("summary", { hasText: "look waits for its result" }).waitFor();
  await write("user", { type: "tool_result", tool_use_id: "a", content: "Gone.", is_error: true });
  await page.locator("summary", { hasText: "Error Gone." }).waitFor();
  await write("assistant", { type: "tool_use", id: "b", name: "pay", input: {} });
  await page.locator("summary", { hasText: "pay waits for an approval" }).waitFor();
});

test("a failed answer without text has its request, which lacks another's question", async () => {
  const path = "/contexts/busy/turns";
  const asked = (id, content) => ({ message: { id, role: "user", content } });
  const settings = { instructions: "Be kind." };
  const first = { ...asked("a", "Where is it?"), token: "t", window: { format: "openai" } };
  await node.call("PUT", "/contexts/busy", { metadata: { user: "ann" } });
  await node.call("PUT", "/contexts/busy/members", { add: ["bob"] });
  await node.call("POST", `${path}?user=ann`, { ...first, settings });
  await node.call("POST", `${path}?user=bob`, asked("b", "Hello?"));
  const call = { id: "c", type: "function", function: { name: "track", arguments: "{}" } };
  const write = (message, more) =>
    node.call("POST", `${path}/t/messages`, { messages: [message], ...more });
  await write({ role: "assistant", tool_calls: [call] });
  await write({ role: "tool", tool_call_id: "c", content: "Lost." }, { window: first.window });
  await node.call("POST", `${path}/t/messages`, { ending: "failed", cause: "No credit." });
  const page = await open(browser, `${node.url}/#/busy`);
  await page.locator("article", { hasText: "No credit." }).getByRole("button", SAW).click();
  await page.getByText("For answer #5: The model got 3 of 4 messages").waitFor();
  await page.locator(".unseen", { hasText: "Hello?" }).waitFor();
  await page.getByRole("button", { name: "Request" }).click();
  await page.locator(".request", { hasText: "Be kind." }).waitFor();
  assert.deepEqual(page.problems, []);
});

test("an earlier answer stays in view, and its address opens the same view", async () => {
  for (let turn = 1; turn <= 60; turn++) await exchange("long", `Ask ${turn}.`, `Reply ${turn}.`);
  const page = await open(browser, `${node.url}/#/long?message=30`);
  await page.locator('[data-seq="30"]').getByRole("button", SAW).click();
  await page.waitForURL(/answer=30$/);
  const colleague = await open(browser, page.url());
  const byVersion = await open(browser, `${node.url}/#/long?version=29`);
  for (const each of [page, colleague, byVersion]) {
    await each.getByText("The model got all 29 messages").waitFor();
    await isOnScreen(each.locator('[data-seq="30"]'));
  }

  await page.getByRole("link", { name: "Message 20", exact: true }).click();
  await isOnScreen(page.locator('[data-seq="20"][data-found]'));
  await page.getByRole("button", { name: "Search" }).click();
  await page.keyboard.type("Ask 3.");
  await page.getByRole("dialog").getByRole("link", { name: "Ask 3." }).click();
  await isOnScreen(page.locator('[data-seq="5"][data-found]'));
  await page.waitForURL(/answer=30&message=5$/);
  await page.getByText("The model got all 29 messages").waitFor();
});

test("the older of two variants stays while its window is shown", async () => {
  const window_version = await exchange("variants", "Name a city.", "Porto.");
  const message = { role: "assistant", content: "Ghent." };
  await append("variants", { message, replaces: 2, window_version });
  const page = await open(browser, `${node.url}/#/variants?branch=2`);
  await page.locator("article", { hasText: "Porto." }).getByRole("button", SAW).click();
  await page.getByText("The model got the only message").waitFor();
  await page.getByRole("link", { name: "Message 1" }).click();
  await page.locator('[data-seq="1"][data-found]').waitFor();
  await page.reload();
  await page.getByText("The model got the only message").waitFor();
  assert.deepEqual(await page.locator("article .text").allInnerTexts(), ["Name a city.", "Porto."]);
});

test("a text is shown as the model got it: cut, and without Markdown", async () => {
  const written = "Is **2*3*4** right?\n\n[note]: text";
  const log = Array.from({ length: 400 }, (_, line) => `Line ${line} is fine.`).join("\n");
  await node.call("PUT", "/contexts/cut", { token_budget: 600 });
  const messages = [
    { role: "user", content: written },
    {
      role: "assistant",
      parts: [{ type: "tool_call", tool_call_id: "c", name: "log", input: {} }],
    },
    { role: "tool", parts: [{ type: "tool_result", tool_call_id: "c", output: log }] },
  ];
  await append("cut", { messages });
  const window = await node.call("GET", "/contexts/cut/context");
  const page = await open(browser, `${node.url}/#/cut`);
  const [asked, result] = [1, 3].map((seq) => page.locator(`[data-seq="${seq}"]`));
  assert.equal(await asked.locator(".text").innerText(), "Is 2*3*4 right?\n\n[note]: text");

  await page.getByRole("button", { name: "Raw text" }).click();
  await page.waitForURL(/raw=1/);
  await page.reload();
  assert.equal(await asked.locator(".raw").textContent(), written);
  await result.locator("summary").click();
  assert.equal(await result.locator("pre").textContent(), window.messages.at(-1).parts[0].output);
  assert.doesNotMatch(await result.innerText(), /Line 200 /);
  assert.doesNotMatch(await page.locator(".shortened aside").innerText(), /left/);
  await picture(page, "cut");
  assert.deepEqual(await barriers(page), []);
  await result.getByRole("button", { name: "Show the stored message" }).click();
  await result.getByText("Line 200 is fine.").waitFor();
});

test("an answer never gets the window of another one", async () => {
  await exchange("mixed", "One?", "One.");
  await exchange("mixed", "Two?", "Two.");
  const page = await open(browser, `${node.url}/#/mixed?answer=2`);
  await page.getByText("For answer #2: The model got the only message").waitFor();

  await page.route(/for_seq=4/, (route) => route.abort());
  await page.locator('[data-seq="4"]').getByRole("button", SAW).click();
  await page.getByRole("main").getByText("The node does not respond.").waitFor();
  assert.equal(await page.getByText("The model got").count(), 0);
  await page.unroute(/for_seq=4/);
  await page.getByText("For answer #4: The model got all 3 messages").waitFor();
  await isOnScreen(page.locator('[data-seq="4"][data-found]'));
});

test("an open request names what is erased, and closes with its answer", async () => {
  await exchange("erased", "It is swordfish.", "Noted.");
  await exchange("erased", "Or is it marlin?", "Perhaps.");
  const page = await open(browser, `${node.url}/#/erased?answer=4`);
  await page.getByRole("button", { name: "Request" }).click();
  await page.locator(".request", { hasText: "swordfish" }).waitFor();

  await node.call("DELETE", "/contexts/erased/messages/1");
  await page.locator(".request", { hasText: "swordfish" }).waitFor({ state: "detached" });
  await page.getByRole("dialog").getByText("other content since: 1.").waitFor();
  await node.call("DELETE", "/contexts/erased/messages/4");
  await page.getByRole("alert").getByText("Message 4 is erased").waitFor();
  assert.equal(await page.locator(".request").count(), 0);
  assert.doesNotMatch(await page.getByRole("main").innerHTML(), /swordfish|Perhaps/);
  await page.getByRole("button", { name: "Show the present window" }).click();
  await page.getByText("The model gets 2 of 4 messages").waitFor();
});

test("an answer that was stored with its question says that the window lacks it", async () => {
  await exchange("batch", "One?", "One.");
  const messages = ["user", "assistant"].map((role) => ({ role, content: "Two." }));
  await append("batch", { messages });
  const page = await open(browser, `${node.url}/#/batch?answer=4`);
  await page.getByText("This window is from before question #3 was stored.").waitFor();
});

test("a withdrawn answer gets its reason while it is watched, and keeps its request", async () => {
  const path = "/contexts/guarded";
  const message = { id: "q", role: "user", content: "My disk is full." };
  const window = { format: "openai" };
  await node.call("POST", `${path}/turns?create=true`, { token: "t", message, window });
  const messages = [{ role: "assistant", content: "Remove it all." }];
  await node.call("POST", `${path}/turns/t/messages`, { messages, ending: "completed" });
  const page = await open(browser, `${node.url}/#/guarded`);
  const answer = page.locator("article", { hasText: "Remove it all." });
  await answer.waitFor();

  await node.call("POST", `${path}/withdraw`, { message: 2, reason: "Not safe." });
  await answer.getByText("withdrawn: Not safe.").waitFor();
  await answer.getByText("hidden", { exact: true }).waitFor();
  await answer.getByRole("button", SAW).click();
  await page.getByText("For answer #2: The model got the only message").waitFor();
});

test("a picture in a tool's own JSON is drawn", async () => {
  const page = await open(browser, node.url);
  const image = (await page.screenshot()).toString("base64");
  const call = { type: "tool-draw", toolCallId: "a", state: "output-available", input: {} };
  await append("drawn", {
    message: { role: "assistant", parts: [{ ...call, output: { image } }] },
  });

  await page.goto(`${node.url}/#/drawn`);

  await page.locator("summary", { hasText: "[image 1]" }).waitFor();
  await page.waitForFunction(() => document.querySelector("article img")?.naturalWidth > 0);
  assert.deepEqual(page.problems, []);
});
