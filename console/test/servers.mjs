// A node, and a browser that reports everything that a page tries to reach or run.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { connect, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { setTimeout } from "node:timers/promises";

import { chromium } from "playwright-core";

export const STORE = resolve("../.venv/bin/contextstore");
const DEADLINE_MS = 120_000;
// A run that takes too long gets this signal, and its nodes must end with it.
process.on("SIGTERM", () => process.exit(1));

/** A closed connection keeps the port in TIME_WAIT, so for a minute no other test is given it. */
async function freePort() {
  const server = createServer((socket) => socket.end()).listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address();
  await once(connect(port, "127.0.0.1").resume(), "close");
  server.close();
  return port;
}

/** On a busy machine a node refuses requests as overloaded, and has then written nothing. */
async function fetchWithRetries(url, request) {
  for (const until = Date.now() + DEADLINE_MS; ;) {
    const response = await fetch(url, request);
    const { error } = response.ok ? {} : await response.clone().json();
    if (error !== "overloaded" || Date.now() > until) return response;
    await setTimeout(1000 * response.headers.get("Retry-After"));
  }
}

/** A node that runs already. */
function nodeAt(url, key = "") {
  const headers = { "Content-Type": "application/json" };
  if (key) headers.Authorization = `Bearer ${key}`;
  return {
    url,
    async call(method, path, body) {
      const request = { method, headers, body: body && JSON.stringify(body) };
      const response = await fetchWithRetries(`${url}/v1${path}`, request);
      assert(response.ok, await response.clone().text());
      return response.status === 204 ? undefined : response.json();
    },
    async stop() {},
  };
}

/**
 * Start a node. `keys`: its API key with scopes, none by default. `folder`: keeps the data there. `options`:
 * further flags.
 */
export async function startNode({ keys = "", folder, options = [] } = {}) {
  const data = folder ?? mkdtempSync(join(tmpdir(), "console-"));
  const port = await freePort();
  const url = `http://127.0.0.1:${port}`;
  const env = { ...process.env, CONTEXTSTORE_API_KEYS: keys };
  if (!keys) delete env.CONTEXTSTORE_API_KEYS;
  const flags = ["dev", "--port", port, "--data-dir", data, ...options];
  let node;
  process.on("exit", () => node.kill("SIGKILL"));
  async function start() {
    node = spawn(STORE, flags, { env, stdio: "ignore" });
    let isReady = false;
    for (const until = Date.now() + DEADLINE_MS; !isReady && Date.now() < until;) {
      await setTimeout(50); // The node needs the processor.
      isReady = (await fetch(`${url}/health/ready`).catch(() => undefined))?.ok;
    }
    assert(isReady, `${url} does not respond`);
  }
  async function kill(signal = "SIGKILL") {
    const ended = once(node, "exit");
    if (node.kill(signal)) await ended;
  }
  await start();
  return {
    ...nodeAt(url, keys.split("=")[0]),
    /** Start the node again after `kill`. */
    start,
    kill,
    signal: (name) => node.kill(name),
    async stop() {
      // Data that is kept is left in order, so that the next start is quick.
      await kill(folder ? "SIGTERM" : "SIGKILL");
      if (!folder) rmSync(data, { recursive: true });
    },
  };
}

/** Start three nodes that form a cluster. */
export async function startCluster(keys) {
  const folder = mkdtempSync(join(tmpdir(), "console-"));
  process.on("exit", () => rmSync(folder, { recursive: true }));
  const secret = join(folder, "secret");
  writeFileSync(secret, randomBytes(32).toString("hex"));
  const peers = await Promise.all([freePort(), freePort(), freePort()]);
  const start = (name, index) => {
    const common = ["--cluster-secret-file", secret, "--shards", 4];
    const own = ["--node-name", name, "--peer-port", peers[index]];
    const join = index ? ["--join", `127.0.0.1:${peers[0]}`] : [];
    return startNode({ keys, options: [...common, ...own, ...join] });
  };
  const first = await start("n1", 0);
  return [first, ...(await Promise.all([start("n2", 1), start("n3", 2)]))];
}

export const startBrowser = () =>
  chromium.launch({ executablePath: process.env.CHROMIUM ?? "/usr/bin/chromium" });

/**
 * Open a page. `page.problems` has the errors, also of requests, and the requests to other hosts.
 */
export async function open(browser, url, options = {}) {
  const page = await browser.newPage({ viewport: { width: 1280, height: 800 }, ...options });
  page.setDefaultTimeout(30_000);
  page.problems = [];
  page.on("pageerror", (error) => page.problems.push(error.message));
  page.on("dialog", (dialog) => {
    page.problems.push(`dialog: ${dialog.message()}`);
    dialog.dismiss();
  });
  page.on("request", (request) => {
    const target = request.url();
    if (!target.startsWith(new URL(url).origin) && !target.startsWith("data:")) {
      page.problems.push(`request: ${target}`);
    }
  });
  await page.addInitScript(() => {
    document.addEventListener("securitypolicyviolation", (event) => {
      console.error(`refused: ${event.violatedDirective} ${event.blockedURI}`);
    });
  });
  page.on("console", (line) => {
    if (line.type() === "error") page.problems.push(line.text());
  });
  await page.goto(url);
  return page;
}
