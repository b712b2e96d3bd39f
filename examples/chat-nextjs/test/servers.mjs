// The processes of a test: a Context Store node, the built chat, and a browser.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { setTimeout } from "node:timers/promises";

import { Store } from "contextstore-client";
import { chromium } from "playwright-core";

const STORE = resolve("../../.venv/bin/contextstore");
const DEADLINE_MS = 60_000;
const KEY = `cs_chat_${"x".repeat(43)}`;
export const PREFIX = "shop:";
const processes = [];
// Also after a failed start.
process.on("exit", () => processes.forEach((each) => each.kill("SIGKILL")));
process.on("SIGTERM", () => process.exit(1));

/** Both are open at once, so they differ. */
export async function twoFreePorts() {
  const servers = [0, 1].map(() => createServer().listen(0, "127.0.0.1"));
  await Promise.all(servers.map((server) => once(server, "listening")));
  const ports = servers.map((server) => server.address().port);
  await Promise.all(servers.map((server) => once(server.close(), "close")));
  return ports;
}

async function answers(url) {
  for (const end = Date.now() + DEADLINE_MS; Date.now() < end; await setTimeout(50)) {
    const response = await fetch(url).catch(() => undefined);
    if (response?.ok) return;
  }
  throw new Error(`${url} does not answer`);
}

export async function kill(process) {
  const ended = once(process, "exit");
  if (process.kill("SIGKILL")) await ended;
}

/** `variables` are added to the environment of the chat. */
export async function start(variables = {}) {
  const servers = await startNode(variables);
  return { ...servers, chat: await servers.startChat(new URL(servers.chatUrl).port) };
}

/** As `start`, but without a server of the chat. */
export async function startNode(variables = {}) {
  const executablePath = process.env.CHROMIUM ?? "/usr/bin/chromium";
  const browser = await chromium.launch({ executablePath });
  const data = mkdtempSync(join(tmpdir(), "chat-"));
  const [storePort, chatPort] = await twoFreePorts();
  const [storeUrl, chatUrl] = [`http://127.0.0.1:${storePort}`, `http://localhost:${chatPort}`];
  const env = {
    ...process.env,
    CONTEXTSTORE_URL: storeUrl,
    CONTEXTSTORE_PUBLIC_URL: storeUrl,
    CONTEXTSTORE_API_KEY: KEY, // for the chat
    CONTEXTSTORE_API_KEYS: KEY, // for the node
    CONTEXTSTORE_PREFIX: PREFIX,
    FAKE_WORD_MS: "5",
  };
  delete env.AI_GATEWAY_API_KEY;
  delete env.OPENAI_BASE_URL;
  Object.assign(env, variables);
  const options = ["--port", storePort, "--data-dir", data, "--cors-origins", chatUrl];

  let store;
  async function startStore() {
    store = spawn(STORE, ["dev", ...options], { env, stdio: "ignore" });
    processes.push(store);
    await answers(`${storeUrl}/health/ready`);
  }

  /** Start a server of the chat, or of another backend, and return its process. */
  async function startServer(program, command, url) {
    const own = { ...env, NEXT_MANUAL_SIG_HANDLE: "true" };
    const server = spawn(program, command, { env: own, stdio: "ignore" });
    processes.push(server);
    await answers(url);
    return server;
  }
  function startChat(port) {
    const command = [
      resolve("node_modules/next/dist/bin/next"),
      "start",
      "-H",
      "localhost",
      "-p",
      port,
    ];
    return startServer(process.execPath, command, `http://localhost:${port}/icon.svg`);
  }

  await startStore();
  return {
    store: new Store({ baseUrl: storeUrl, apiKey: KEY, prefix: PREFIX }),
    storeUrl,
    chatUrl,
    browser,
    startChat,
    startServer,
    startStore,
    killStore: () => kill(store),
    async stop() {
      await browser.close();
      for (const each of processes.splice(0)) await kill(each);
      rmSync(data, { recursive: true });
    },
  };
}
