// The chat with nothing but OPENAI_BASE_URL.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { json } from "node:stream/consumers";
import { test } from "node:test";

import { barriers, button, DEADLINE_MS, photo, ready, send } from "./page.mjs";
import { start, twoFreePorts } from "./servers.mjs";

const CODE = "def area(r):\n    return '\\(r\\)'\n";
const ANSWER = `It costs $5 or $6, as \\(a^2\\) says.\n\n\`\`\`python\n${CODE}\`\`\``;

test("a served model answers with code and formulas, and cannot see a photo", async (t) => {
  const asked = [];
  const model = createServer(async (request, response) => {
    if (request.method === "GET") {
      return response.end(
        JSON.stringify({ data: [{ id: "llama3.1:8b", meta: { n_ctx: 8_000 } }] }),
      );
    }
    asked.push(await json(request));
    const chunk = { choices: [{ index: 0, delta: { content: ANSWER }, finish_reason: "stop" }] };
    response.setHeader("Content-Type", "text/event-stream");
    response.end(`data: ${JSON.stringify(chunk)}\n\ndata: [DONE]\n\n`);
  }).listen(0, "127.0.0.1");
  await once(model, "listening");
  const servers = await start({ OPENAI_BASE_URL: `http://127.0.0.1:${model.address().port}/v1` });
  t.after(() => servers.stop().then(() => model.close()));
  const profile = await servers.browser.newContext({
    permissions: ["clipboard-read", "clipboard-write"],
  });
  const page = await profile.newPage();
  page.setDefaultTimeout(DEADLINE_MS);
  await page.goto(servers.chatUrl);
  await ready(page);

  await page.locator("input[type=file]").setInputFiles(await photo(page));
  await page
    .getByText("view.png")
    .or(page.getByRole("img", { name: "view.png" }))
    .first()
    .waitFor();
  await send(page, "What is this?");
  const answer = page.locator("article.assistant");
  await button(answer, "Good answer").waitFor();
  await page.getByText("The model could not see this attachment").waitFor();
  assert.equal(asked[0].model, "llama3.1:8b");
  assert.match(await answer.innerText(), /\$5 or \$6/);
  assert.equal(await answer.locator(".katex").count(), 1);
  assert.equal(await answer.locator(".hljs-keyword").first().innerText(), "def");
  for (const [label, text] of [
    ["Copy code", CODE],
    ["Copy", ANSWER],
  ]) {
    await button(answer, label).click();
    assert.equal(await page.evaluate(() => navigator.clipboard.readText()), text);
  }
  await button(page, "What the model sees").click();
  await page.getByText("of 6,000 tokens").waitFor();
  await page.getByText("Instructions: You help").waitFor();
  assert.deepEqual(await barriers(page), []);

  // A server that starts while the model's is down still shows the chat.
  model.close().closeAllConnections();
  const [port] = await twoFreePorts();
  await servers.startChat(port);
  await page.goto(Object.assign(new URL(page.url()), { port }).href);
  await answer.getByText("$5 or $6").waitFor();
});
