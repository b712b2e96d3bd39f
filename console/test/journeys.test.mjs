// What people do with the console, in a real browser.

import assert from "node:assert/strict";
import { after, afterEach, before, test } from "node:test";
import { setTimeout } from "node:timers/promises";

import { barriers, enterKey, find, picture, reach, show } from "./page.mjs";
import { open, startBrowser, startCluster, startNode } from "./servers.mjs";

const KEY = `cs_test_${"x".repeat(43)}`;
const text = (role, content, more = {}) => ({ message: { role, content, ...more } });
let browser;
let node;
/** Three nodes that ask for a key. They come together while the first tests run. */
let cluster;

before(async () => {
  [browser, node] = await Promise.all([startBrowser(), startNode()]);
  cluster = startCluster(`${KEY}=read+write+admin`);
  const page = await open(browser, node.url);
  await page.getByRole("button", { name: "Load two sample conversations" }).click();
  await page.getByText("The model gets 7 of 13 messages").waitFor();
});
// Open pages would go on asking their node.
afterEach(() => Promise.all(browser.contexts().map((each) => each.close())));
after(async () => {
  await browser?.close();
  await Promise.all([node, ...((await cluster) ?? [])].map((each) => each?.stop()));
});

test("a standalone node shows how it is", async () => {
  const page = await open(browser, node.url);
  await reach(page, page.getByRole("link", { name: "node-0 is ready" }));
  await page.keyboard.press("Enter");
  await page.getByRole("heading", { name: "all shards have 1 replica" }).waitFor();
  assert.deepEqual(page.problems, []);
});

test("how did the model know the booking number", async () => {
  const page = await open(browser, node.url);
  await find(page, "sample-trip");
  await page.keyboard.press("Home");
  const lost = page.locator("section", { hasText: "LX-4471" });
  await lost.getByRole("heading", { name: "The model gets excerpts instead" }).waitFor();
  await lost.locator(".excerpts", { hasText: "LX-4471" }).waitFor();
  await lost.getByText("The window had become full").waitFor();
  await page.getByRole("img", { name: /now \d+ of 300 tokens/ }).waitFor();
  await picture(page, "excerpts");
  assert.deepEqual(page.problems, []);
});

test("a chat of the gateway has no records of responses and no advice", async () => {
  const id = `conv_${"a".repeat(14)}`;
  await node.call("PUT", `/contexts/${id}`, { model: "gpt-4o", token_budget: 10_000_000 });
  for (const turn of ["1", "2"]) {
    const parts = [{ type: "data-response", metadata: {} }];
    const record = { id: `resp_${turn.repeat(30)}`, role: "assistant", parts };
    const messages = [text("user", "Hi").message, text("assistant", "Hello").message, record];
    await node.call("POST", `/contexts/${id}/messages`, { messages });
  }
  const page = await open(browser, node.url);
  await find(page, id);
  await page.getByText("The model gets all 4 messages").waitFor();
  assert.equal(await page.locator("article").count(), 4);
  assert.doesNotMatch(await page.locator("body").innerText(), /6 messages|token_budget/);
  await node.call("DELETE", `/contexts/${id}?purge=true`);
});

test("what did the model see when it answered", async () => {
  const page = await open(browser, node.url);
  await find(page, "sample-trip");
  const answer = page.locator("article", { hasText: "I have noted booking" });
  await reach(page, answer.getByRole("button", { name: "What the model saw" }));
  await page.keyboard.press("Enter");
  await page.getByText("The model got all 2 messages").waitFor();
  await page.getByRole("heading", { name: "Not written yet" }).waitFor();
  await picture(page, "earlier");
  await page.waitForURL(/answer=3$/);
  await page.goBack();
  await page.getByText("The model gets 7 of 13 messages").waitFor();
  await page.goForward();
  await page.getByText("The model got all 2 messages").waitFor();
  await reach(page, page.getByLabel("Window at version 2"), "Shift+Tab");
  await page.keyboard.press("ArrowRight");
  await page.getByText("The model got all 3 messages").waitFor();
  await page.keyboard.press("End");
  await page.getByText("The model gets 7 of 13 messages").waitFor();
  await page.waitForURL(/sample-trip$/);

  // The address names the window.
  await page.goto(`${node.url}/#/sample-trip?version=2`);
  await page.getByText("The model got all 2 messages").waitFor();
  await page.reload();
  await page.getByText("The model got all 2 messages").waitFor();
  await page.getByRole("button", { name: "Now" }).click();
  await page.getByText("The model gets 7 of 13 messages").waitFor();
});

test("a policy is tried and then used", async () => {
  const { id } = await node.call("POST", "/contexts/sample-trip/fork", {});
  const page = await open(browser, node.url);
  await find(page, id);
  await reach(page, page.getByRole("button", { name: "Try a policy" }), "Shift+Tab");
  await page.keyboard.press("Enter");
  await reach(page, page.getByLabel("Budget in tokens"));
  await page.keyboard.press("Control+a");
  await page.keyboard.type("600");
  await page.getByRole("row", { name: "Budget 300 600" }).waitFor();
  await picture(page, "policy");
  await reach(page, page.getByRole("button", { name: "Use it" }));
  await page.keyboard.press("Enter");
  await page.getByText(/The model gets all 13 messages: \d+ of 600 tokens/).waitFor();
});

test("a policy with summaries is tried, and says why it fails", async () => {
  const config = { url: "http://127.0.0.1:9/" };
  await node.call("PUT", "/policies/short", { strategy: "webhook", config });
  const settings = { token_budget: 400, policy: { ref: "short" } };
  await node.call("PUT", "/contexts/failing", settings);
  const messages = Array.from({ length: 15 }, () => text("user", "word ".repeat(20)).message);
  await node.call("POST", "/contexts/failing/messages", { messages });
  const page = await open(browser, `${node.url}/#/failing`);
  await page.getByText("The last summary failed: The endpoint cannot be reached").waitFor();
  await page.getByRole("button", { name: "Try a policy" }).click();
  await page.getByText("The policy then writes a summary").waitFor();
  assert.deepEqual(page.problems, []);
});

test("a conversation warns that its model is unknown", async () => {
  await node.call("PUT", "/contexts/alias", { model: "chat-prod" });
  await node.call("POST", "/contexts/alias/messages", text("user", "Hello!"));
  const page = await open(browser, `${node.url}/#/alias`);
  await page.getByText("The model 'chat-prod' is unknown").waitFor();
  assert.deepEqual(page.problems, []);
});

test("one conversation is found among many", async () => {
  const page = await open(browser, node.url);
  for (let first = 0; first < 300; first += 50) {
    const ids = Array.from({ length: 50 }, (_, index) => first + index);
    const save = (id) =>
      node.call("POST", `/contexts/order-${id}/messages?create=true`, text("user", "Hello!"));
    await Promise.all(ids.map(save));
  }
  await node.call("PUT", "/contexts/order-123", { metadata: { user: "u123" } });
  await page.getByRole("button", { name: "Show more" }).waitFor();
  await find(page, "user=u123");
  await page.getByRole("heading", { name: "Hello!" }).waitFor();
  await page.getByRole("main").getByText("order-123").waitFor();
  await page.keyboard.press("Escape");
  await page.locator(".list a:focus", { hasText: "order-123" }).waitFor();
  await picture(page, "found");
});

test("an answer grows in a second tab", async () => {
  const path = "/contexts/live/messages?create=true";
  const page = await open(browser, `${node.url}/#/live`);
  const missing = page.getByText("There is no conversation with this id.");
  await missing.waitFor();
  await node.call("POST", path, text("user", "Where is my order?"));
  await page.locator("article").getByText("Where is my order?").waitFor();
  await node.call("POST", path, text("assistant", "It is", { id: "a", open: true }));
  await page.getByText("It is", { exact: true }).waitFor();
  await node.call("POST", path, text("assistant", "It is on", { id: "a", open: true }));
  await page.getByText("It is on", { exact: true }).waitFor();
  await node.call("POST", path, text("assistant", "It is on its way.", { id: "a" }));
  await page.getByText("It is on its way.").waitFor();
  await page.getByText("The model gets all 2 messages").waitFor();
  assert.equal(await page.locator("article").count(), 2);
  await picture(page, "live");

  await show(page, false);
  await streams(0);
  const call = { type: "tool_call", tool_call_id: "t", name: "track", input: { order: 7 } };
  await node.call("POST", path, { message: { role: "assistant", parts: [call] } });
  await show(page, true);
  await page.getByText("waits for its result").waitFor();
  const result = { type: "tool_result", tool_call_id: "t", output: "In Porto." };
  await node.call("POST", path, { message: { role: "tool", parts: [result] } });
  await page.getByText("waits for its result").waitFor({ state: "detached" });

  await node.call("DELETE", "/contexts/live?purge=true");
  await missing.waitFor();
  assert.equal(await page.locator("article").count(), 0);
});

test("the slider and the chart of a streamed chat have only windows that are stored", async () => {
  const path = "/contexts/streamed";
  await node.call("PUT", path, { token_budget: 150 });
  const stored = [];
  for (const turn of [1, 2, 3, 4]) {
    const question = text("user", `What is there to see on day ${turn}?`);
    stored.push((await node.call("POST", `${path}/messages`, question)).version);
    const id = `answer-${turn}`;
    let saved;
    for (let pieces = 0; pieces <= 15; pieces++) {
      const said = `See${" the river,".repeat(pieces)}`;
      const form = text("assistant", said, { id, open: pieces < 15 });
      saved = await node.call("POST", `${path}/messages`, form);
    }
    stored.push(saved.version);
  }
  const page = await open(browser, `${node.url}/#/streamed`);
  await page.getByRole("heading", { name: "What is there to see on day 1?" }).waitFor();
  const points = (await page.locator(".chart polyline").getAttribute("points")).split(" ");
  assert(points.length > 2, "the chart has the rewrite");
  await picture(page, "streamed");
  const slider = page.getByRole("slider");
  const shows = async (version) => {
    await page.getByLabel(`Window at version ${version}`, { exact: true }).waitFor();
    await page.waitForFunction((at) => document.querySelector("#version").value == at, version);
  };
  for (const version of stored.slice(-4, -1).reverse()) {
    await slider.press("ArrowLeft");
    await shows(version);
  }
  for (const version of stored.slice(-3, -1)) {
    await slider.press("ArrowRight");
    await shows(version);
  }
  await slider.press("ArrowRight");
  await page.getByLabel("Window over time").waitFor();
  const { width } = await slider.boundingBox();
  await slider.click({ position: { x: 0.4 * width, y: 8 } });
  await shows(stored[2]);
  await page.goto(`${node.url}/#/streamed?version=${stored[1] - 3}`);
  await page.getByText("The model got the only message").waitFor();
  await page.waitForURL(/version=1$/);
  assert.deepEqual(page.problems, []);
});

test("other branches and forks are looked at, and the user's branch stays", async () => {
  const path = "/contexts/edited";
  const say = (role, content, more) =>
    node.call("POST", `${path}/messages?create=true`, { ...text(role, content), ...more });
  await say("user", "Name a city for a weekend.");
  await say("assistant", "Porto.");
  await say("user", "Why Porto?");
  await say("assistant", "Ghent.", { replaces: 2 });
  const fork = await node.call("POST", `${path}/fork`, { metadata: { title: "A shared copy" } });
  const page = await open(browser, `${node.url}/#/edited`);
  const answer = (words, position) =>
    page.locator("article", { hasText: words }).getByText(position).waitFor();
  await answer("Ghent.", "2 of 2");
  await say("assistant", "Turin.", { replaces: 4 });
  await answer("Turin.", "3 of 3");
  await page.getByText("The model gets all 2 messages").waitFor();
  const before = await node.call("GET", path);

  await page.getByRole("button", { name: "Previous branch" }).click();
  await answer("Ghent.", "2 of 3");
  await page.getByRole("button", { name: "Previous branch" }).click();
  await page.waitForURL(/branch=2$/);
  await page.reload();
  await page.getByText("You are looking at another branch.").waitFor();
  await page.locator(".unseen", { hasText: "Why Porto?" }).waitFor();
  await page.getByText("1 fork").click();
  await picture(page, "branches");
  assert.deepEqual(await barriers(page), []);
  await page.getByRole("button", { name: "Show the active branch" }).click();
  await answer("Turin.", "3 of 3");
  // An earlier window comes with its own branch.
  await page.goto(`${node.url}/#/edited?version=3`);
  await page.locator(".seen", { hasText: "Why Porto?" }).waitFor();
  assert.deepEqual(await node.call("GET", path), before);

  await page.getByRole("main").getByRole("link", { name: "A shared copy" }).click();
  await page.waitForURL(new RegExp(`${fork.id}$`));
  await page.getByText("A fork of edited at message 4").getByRole("link").click();
  await answer("Turin.", "3 of 3");
  assert.deepEqual(page.problems, []);
});

test("the list goes by the last message, and a rename moves nothing", async () => {
  const say = (id, words) =>
    node.call("POST", `/contexts/${id}/messages?create=true`, text("user", words));
  await say("bo:old", "Where is my order?");
  await say("bo:new", "Plan a trip.");
  await node.call("PATCH", "/contexts/bo:old/metadata", { metadata: { title: "My order" } });
  const page = await open(browser, node.url);
  await page.getByRole("searchbox").fill("bo:");
  await page.locator(".list li:nth-child(2):last-child").waitFor();
  assert.deepEqual(await page.locator(".list li b").allTextContents(), [
    "Plan a trip.",
    "My order",
  ]);
});

/** Wait until the node has this number of open streams. */
async function streams(count) {
  const line = new RegExp(`^contextstore_http_streams ${count}(\\.0)?$`, "m");
  for (const end = Date.now() + 30_000; Date.now() < end; await setTimeout(100)) {
    if (line.test(await (await fetch(`${node.url}/metrics`)).text())) return;
  }
  assert.fail(`there are not ${count} streams`);
}

test("a long conversation scrolls without a jump, and the page stays small", async () => {
  const path = "/contexts/long/messages?create=true";
  for (const first of [1, 601]) {
    const messages = Array.from({ length: 600 }, (_, index) => ({
      role: "user",
      content: `Message ${first + index}.${"\n\nMore.".repeat(index % 7 ? 0 : 5)}`,
    }));
    await node.call("POST", path, { messages });
  }
  const page = await open(browser, `${node.url}/#/long`);
  const shown = (number) => page.getByText(`Message ${number}.`, { exact: true });
  const list = page.locator(".scroll");
  await shown(1_200).waitFor();
  /** Scroll in small steps. Returns what was wrong, or the last visible messages. */
  const travel = (step, end) =>
    list.evaluate(
      async (scroll, [step, end]) => {
        const look = () => {
          const { top, bottom } = scroll.getBoundingClientRect();
          return [...scroll.querySelectorAll("article")]
            .filter((each) => {
              const box = each.getBoundingClientRect();
              return box.bottom > top && box.top < bottom;
            })
            .map((each) => Number(each.textContent.match(/#([\d,]+)/)[1].replace(",", "")));
        };
        let visible = look();
        while (!visible.includes(end)) {
          const before = visible;
          scroll.scrollBy(0, step * scroll.clientHeight);
          for (let frames = 2; frames; frames--) await new Promise(requestAnimationFrame);
          visible = look();
          if (!visible.some((seq) => before.includes(seq))) return `from ${before} to ${visible}`;
          const count = scroll.querySelectorAll("article").length;
          if (count > 500) return `${count} messages on the page`;
        }
        return "";
      },
      [step, end],
    );
  assert.equal(await travel(-0.7, 650), "");
  assert.equal(await travel(0.7, 1_200), "");
  await page.getByRole("button", { name: "Beginning" }).click();
  await shown(1).waitFor();
  assert.equal(await travel(0.7, 50), "");
  await page.getByRole("button", { name: "End" }).click();
  await shown(1_200).waitFor();
});

test("a wrong key is refused, and the right one stays in the tab", async () => {
  const [{ url }] = await cluster;
  const page = await open(browser, url);
  const home = page.getByRole("heading", { name: "Your app's conversations" });
  await enterKey(page, "cs_wrong");
  await page.getByRole("alert").waitFor();
  await picture(page, "key");
  await enterKey(page, KEY);
  await home.waitFor();
  await page.reload();
  await home.waitFor();
  const other = await open(browser, url);
  await other.getByLabel("API key").waitFor();
  assert.equal(await page.evaluate(() => localStorage.length + document.cookie.length), 0);

  // As if the key was revoked while the page is open.
  await page.evaluate(() => sessionStorage.setItem("contextstore.key", "cs_revoked"));
  await page.getByRole("alert").waitFor();
  await enterKey(page, KEY);
  await home.waitFor();
});

test("from the first visit to the first conversation, and to the API", async () => {
  const [{ url }] = await cluster;
  const page = await open(browser, url);
  await enterKey(page, KEY);
  const load = page.getByRole("button", { name: "Load two sample conversations" });
  await load.waitFor();
  await picture(page, "first");
  await reach(page, load);
  await page.keyboard.press("Enter");
  await page.getByText("The model gets 7 of 13 messages").waitFor();
  await reach(page, page.getByRole("link", { name: "API" }), "Shift+Tab");
  await page.keyboard.press("Enter");
  await page.locator("#link-list-contexts").press("Enter");
  const call = page.locator("#list-contexts");
  await call.getByRole("button", { name: "Try" }).click();
  await call.getByText("OK:200").waitFor();
  await picture(page, "api");
  assert.deepEqual(await barriers(page), []);
});

test("a dead node is named at once, and pages go on when it is back", async () => {
  const [first, , last] = await cluster;
  await first.call("POST", "/contexts/away/messages?create=true", text("user", "Hello!"));
  const page = await open(browser, first.url);
  await enterKey(page, KEY);
  await reach(page, page.getByRole("link", { name: "All nodes are ready" }));
  await page.keyboard.press("Enter");
  await page.getByRole("row", { name: "n3 ready" }).waitFor();
  const reader = await open(browser, `${last.url}/#/away`);
  await enterKey(reader, KEY);
  await reader.getByText("The model gets the only message").waitFor();

  await last.kill();
  await page.getByRole("heading", { name: "n3 is unreachable" }).waitFor();
  await page.getByRole("row", { name: "n3 unreachable" }).waitFor();
  await page.getByRole("link", { name: "a node is unreachable" }).waitFor();
  // The other nodes take its shards over.
  await page.getByText("Shards that cannot be written").waitFor({ state: "detached" });
  await picture(page, "cluster");
  assert.deepEqual(await barriers(page), []);
  await reader.getByText("Reconnecting…").waitFor();

  await last.start();
  await first.call("POST", "/contexts/away/messages", text("assistant", "Hello again!"));
  await reader.getByText("Hello again!").waitFor();
  await reader.getByText("The model gets all 2 messages").waitFor();
  await page.getByRole("heading", { name: "All nodes are ready" }).waitFor();
});

test("an address that changes before the first paint is followed", async () => {
  const page = await open(browser, `${node.url}/#/sample-agent`);
  await page.addInitScript(() => {
    const watch = new MutationObserver(() => {
      if (!document.querySelector(".reader")) return;
      watch.disconnect();
      location.hash = "#/sample-trip";
    });
    watch.observe(document, { childList: true, subtree: true });
  });
  await page.reload();
  await page.getByText("The model gets 7 of 13 messages").waitFor();
  assert.equal(new URL(page.url()).hash, "#/sample-trip");
});

test("nothing in a conversation runs or is fetched", async () => {
  const elsewhere = "http://example.invalid";
  const hostile = [
    `<script>alert(1)</script><img src=x onerror=alert(2)><svg onload=alert(3)>`,
    `<iframe src="${elsewhere}/a"></iframe><style>@import "${elsewhere}/b"</style>`,
    `<form action="${elsewhere}"><input autofocus onfocus=alert(4)></form><base href="${elsewhere}">`,
    `![a picture](${elsewhere}/c.png) [run](javascript:alert(5)) [data](data:text/html,<script>alert(6)</script>)`,
    `[a link](${elsewhere}/d "x\\" onmouseover=\\"alert(7)")`,
    "```html\n</code></pre><script>alert(8)</script>\n```",
  ];
  const svg = `<svg xmlns="http://www.w3.org/2000/svg" onload="alert(9)"><image href="${elsewhere}/e"/></svg>`;
  const parts = [
    ...hostile.map((each) => ({ type: "text", text: each })),
    { type: "image_url", image_url: { url: `${elsewhere}/f.png` } },
    { type: "text", text: ">".repeat(12_000) },
    { type: "reasoning", text: { constructor: null, type: "script", props: {} } },
    { type: "thinking", thinking: 5 },
    { type: "file", mediaType: 7, filename: ["x"], data: 8 },
    { type: "tool_result", tool_call_id: "u", name: {}, output: null },
    { type: "image", url: `data:image/svg+xml;base64,${btoa(svg)}` },
    { type: "file", url: "javascript:alert(10)", filename: "<img src=x onerror=alert(11)>" },
    { type: "tool_call", tool_call_id: "t", name: "<b onclick=alert(12)>", input: hostile },
  ];
  const metadata = { title: hostile[0], [hostile[1]]: hostile[2] };
  await node.call("PUT", "/contexts/hostile", { metadata });
  await node.call("POST", "/contexts/hostile/messages", { message: { role: "user", parts } });
  const page = await open(browser, `${node.url}/#/100%`);
  await page.getByRole("heading", { name: "100%" }).waitFor();
  await page.getByRole("main").getByRole("alert").waitFor();
  page.problems.length = 0; // The node refuses this id.
  await page.goto(`${node.url}/#/hostile`);
  await page.getByText("a link").waitFor();
  for (const folded of await page.locator("details").all()) await folded.click();
  const links = await page
    .locator("article a[href]")
    .evaluateAll((all) => all.map(({ href, rel }) => `${new URL(href).protocol} ${rel}`));
  assert.deepEqual(new Set(links), new Set(["http: noopener noreferrer nofollow"]));
  assert.equal(
    await page.locator("article :is(script, iframe, svg, form, style, base)").count(),
    0,
  );
  assert.deepEqual(page.problems, []);
});

for (const [name, options] of Object.entries({
  desktop: {},
  phone: {
    viewport: { width: 390, height: 844 },
    colorScheme: "dark",
    hasTouch: true,
    isMobile: true,
  },
})) {
  test(`everyone can use the pages: ${name}`, async () => {
    const page = await open(browser, node.url, options);
    for (const hash of ["", "#/sample-trip", "#/sample-agent"]) {
      await page.goto(`${node.url}/${hash}`);
      await page
        .getByText(hash ? /The model gets \d/ : "Overview")
        .first()
        .waitFor();
      assert.deepEqual(await barriers(page), []);
      const width = await page.evaluate(() => document.documentElement.scrollWidth);
      assert(width <= page.viewportSize().width, `the page is ${width} pixels wide`);
    }
  });
}
