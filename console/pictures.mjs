// Takes the pictures of docs/using/console.md from real nodes, with the chats of a made-up shop.
//
//     node pictures.mjs    # after `npm run build` in clients/typescript

import { calls, question, says, startApp, tool } from "./test/app.mjs";
import { open, startBrowser, startCluster, startNode } from "./test/servers.mjs";

const FOLDER = "../docs/using/console";
const INSTRUCTIONS = "You help the customers of an outdoor shop. Be brief.";
const DAY_MS = 86_400_000;
/** The oldest first. Only the sizes of their messages show in a picture. */
const EARLIER_CHATS = [
  "Which sleeping bag for Iceland?",
  "Change my delivery address",
  "Boots are half a size too small",
  "Invoice with a VAT number",
  "Packing list for a hut tour",
  "Repair of a tent pole",
  "Gift card does not work",
  "Compare two rain jackets",
];

const options = ["--shards", 2];
const [browser, node] = await Promise.all([startBrowser(), startNode({ options })]);
const append = (id, body) => node.call("POST", `/contexts/${id}/messages`, body);

async function addEarlierChat(title, index) {
  const id = `chat-${1031 + index}`;
  const metadata = { title, user: `${204 + 37 * index}` };
  await node.call("PUT", `/contexts/${id}`, { model: "gpt-5.2", token_budget: 8000, metadata });
  const daysAgo = 3 * (EARLIER_CHATS.length - index) - 2;
  const inserted_at = new Date(Date.now() - daysAgo * DAY_MS).toISOString();
  const turns = 4 + ((index * 5) % 11);
  for (let turn = 1; turn <= turns; turn += 1) {
    const input_tokens = Math.min(7000, 900 * turn);
    const usage = { input_tokens, cache_read_tokens: input_tokens - 900, output_tokens: 320 };
    const isBad = index === 6 && turn === turns;
    const answer = { role: "assistant", content: "…", token_count: 320, inserted_at, usage };
    const messages = [
      { role: "user", content: title, token_count: 580, inserted_at },
      { ...answer, metadata: isBad ? { rating: "down" } : {} },
    ];
    await append(id, { messages });
  }
}

/** An answer that was regenerated, after its user had replied to it. */
async function addBranches(id) {
  await node.call("PUT", `/contexts/${id}`, { model: "gpt-5.2", metadata: { user: "518" } });
  const messages = [
    { role: "user", content: "Which tent suits two people in autumn?" },
    { id: "first", role: "assistant", content: "The **Ridge 2**. It weighs only 1.6 kg." },
    { role: "user", content: "Does it stand up to strong wind?" },
    { role: "assistant", content: "Up to a fresh breeze. For storms, take a tunnel tent." },
  ];
  await append(id, { messages });
  const content = "The **Fjell 2**, a tunnel tent with a porch for wet gear.";
  await append(id, { replaces: "first", message: { role: "assistant", content } });
}

/** A real turn, which pauses for an approval after a tool's error. */
async function addRefund(id) {
  const app = await startApp(node.url, id);
  const settings = { instructions: INSTRUCTIONS, budget: 32_000 };
  const tools = {
    track: tool("Say where an order is.", () => Promise.reject(new Error("The carrier is down."))),
    refund: tool("Pay an order back.", async () => "Paid back.", { needsApproval: true }),
  };
  const passages = [{ title: "Late deliveries", text: "After ten days, we refund a late order." }];
  app.script.push(says("I am sorry about that. What is the number of your order?"));
  await app.post(question("q1", "My backpack has not arrived"), settings, { tools, owner: "731" });
  app.script.push(calls("track"), calls("refund"));
  const second = question("q2", "It is 4411, from two weeks ago. Please refund it.");
  await app.post(second, settings, { tools, passages, owner: "731" });
  app.stop();
}

async function take(page, name, colorScheme = "light") {
  await page.emulateMedia({ colorScheme });
  await page.mouse.move(0, 0);
  await page.waitForTimeout(1_000); // The sidebar and the chart load by themselves.
  await page.screenshot({ path: `${FOLDER}/${name}.png` });
}

async function show(page, id) {
  await page.goto(`${node.url}/#/${id}`);
  await page.reload();
  await page.locator(".chart").waitFor();
  await page.locator(".scroll").evaluate((list) => list.scrollTo(0, -list.scrollHeight));
}

const page = await open(browser, node.url);
page.setDefaultTimeout(120_000);
const button = (name) => page.getByRole("button", { name });
await button("Load two sample conversations").click();
await page.getByText("The model gets 7 of 13 messages").waitFor();
await Promise.all(EARLIER_CHATS.map(addEarlierChat));
await addBranches("chat-1041");
await addRefund("chat-1042");

await show(page, "sample-agent");
await take(page, "summary", "dark");
await show(page, "sample-trip");
await take(page, "window");
await button("Try a policy").click();
await page.getByLabel("Budget in tokens").fill("600");
await page.getByRole("row", { name: "Budget 300 600" }).waitFor();
await take(page, "policy");

await show(page, "chat-1041");
await button("Previous branch").click();
await page.getByText("You are looking at another branch.").waitFor();
await take(page, "branches");

await show(page, "chat-1042");
await take(page, "paused");
await page.locator('[data-seq="4"]').getByRole("button", { name: "What the model saw" }).click();
await page.getByText("For answer #4:").waitFor();
await button("Request").click();
await page.getByLabel("Format").selectOption("openai");
await take(page, "request");

await page.goto(node.url);
await page.getByText("Recent chats").waitFor();
await take(page, "overview");
await page.setViewportSize({ width: 390, height: 800 });
await take(page, "overview-phone");
await page.setViewportSize({ width: 1280, height: 800 });

await page.goto("about:blank");
await node.stop();

const nodes = await startCluster();
for (const [index, title] of EARLIER_CHATS.slice(0, 3).entries()) {
  const messages = [{ role: "user", content: title }];
  await nodes[0].call("POST", `/contexts/chat-${1031 + index}/messages?create=true`, { messages });
}
await page.goto(nodes[0].url);
await page.getByRole("link", { name: "Cluster", exact: true }).click();
await page.getByRole("link", { name: "All nodes are ready" }).waitFor();
await nodes[2].kill();
await page.getByRole("row", { name: "n3 unreachable" }).waitFor();
await page.getByRole("heading", { name: "Serving. n3 is unreachable" }).waitFor();
await take(page, "cluster");

await browser.close();
await Promise.all(nodes.map((each) => each.stop()));
