// An open page while the app's servers are killed and rolled.

import assert from "node:assert/strict";
import { once } from "node:events";
import { connect, createServer } from "node:net";
import { after, before, test } from "node:test";

import { button, DEADLINE_MS, eventually, picture, ready, send } from "./page.mjs";
import { start, twoFreePorts } from "./servers.mjs";

const NUMBERS = Array.from({ length: 40 }, (_, index) => index + 1).join(" ");
let servers, balancer;
/** The balancer sends each new connection to the first of them. */
const workers = [];

async function addWorker() {
  const [port] = await twoFreePorts();
  workers.push({ port, process: await servers.startChat(port) });
}

before(async () => {
  servers = await start({ SHUTDOWN_MS: "500" });
  workers.push({ port: Number(new URL(servers.chatUrl).port), process: servers.chat });
  balancer = createServer((browser) => {
    const worker = connect(workers[0].port, "localhost");
    browser.pipe(worker).pipe(browser);
    worker.on("error", () => browser.destroy());
    browser.on("error", () => worker.destroy());
  });
  await once(balancer.listen(0, "localhost"), "listening");
});
after(() => (balancer.close(), servers.stop()));

const text = async (page) => (await page.locator(".markdown").allInnerTexts()).join();

/** Note in the page each warning, and each form of the answer that is no beginning of the whole. */
function watch(whole) {
  window.flaws = [];
  new MutationObserver(() => {
    const warnings = document.querySelectorAll(".failed, .status, [role=alert]");
    const shown = [...document.querySelectorAll(".markdown")]
      .map((each) => each.textContent)
      .join();
    flaws.push(...[...warnings].map((each) => each.textContent).filter(Boolean));
    if (!whole.startsWith(shown)) flaws.push(shown);
  }).observe(document.body, { subtree: true, childList: true, characterData: true });
}

for (const [signal, times] of [
  ["SIGKILL", 1],
  ["SIGTERM", 2],
]) {
  test(`an answer ends although its servers get ${signal}`, async (context) => {
    while (workers.length <= times) await addWorker();
    const page = await servers.browser.newPage({ viewport: { width: 1200, height: 720 } });
    page.setDefaultTimeout(DEADLINE_MS);
    await page.goto(`http://localhost:${balancer.address().port}`);
    await ready(page);
    await page.evaluate(watch, NUMBERS);
    await send(page, "Count to 40");

    for (let round = 0; round < times; round++) {
      await eventually(async () => (await text(page)).startsWith("1 2 3 4 5 6"), true);
      const { process } = workers.shift();
      const [exit, at] = [once(process, "exit"), Date.now()];
      process.kill(signal);
      await exit;
      // The first to go is the writer, whose unfinished text is replaced.
      if (round) continue;
      await eventually(async () => /^1( 2)?( 3)?$/.test(await text(page)), true);
      context.diagnostic(`The answer went on ${Date.now() - at} ms after ${signal}.`);
    }

    await button(page, "Good answer").waitFor();
    assert.equal(await text(page), NUMBERS);
    assert.deepEqual(await page.evaluate(() => flaws), []);
    assert.equal(await page.locator("article").count(), 2);
    await picture(page, signal);
    await page.close();
  });
}
