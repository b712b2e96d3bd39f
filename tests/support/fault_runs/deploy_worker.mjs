// The worker of deploy_worker.py with the TypeScript client: `node deploy_worker.mjs WAY URL JOURNAL`.

import { appendFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

const client = new URL("../../../clients/typescript", import.meta.url);
const { Store } = await import(`${client}/dist/esm/index.js`);
const { respond } = await import(`${client}/dist/esm/frameworks/ai-sdk.js`);
const ai = await import(`${client}/node_modules/ai/dist/index.js`);

const [, baseUrl, journal] = process.argv.slice(2);
const PLAN = ["search", "pay", "search"];
const TOOL_MS = { search: 1_500, pay: 500 };
const WORDS = Array.from({ length: 20 }, (_, number) => `${number} `);
const WORD_MS = 150;
const QUESTION = { id: "q", role: "user", parts: [{ type: "text", text: "Find it, and pay." }] };

function note(chat, what) {
  const line = JSON.stringify({ chat: chat.id, what, pid: process.pid, at: Date.now() / 1000 });
  appendFileSync(journal, `${line}\n`);
}

/** The model repeats each call whose outcome it does not know. */
async function* response(chat, { prompt, abortSignal: signal }) {
  note(chat, "model");
  const results = prompt.flatMap(({ role, content }) => (role === "tool" ? content : []));
  const toolName = PLAN[results.filter(({ output }) => output.value === "done").length];
  yield { type: "text-start", id: "1" };
  for (const delta of toolName ? ["One ", "moment."] : WORDS) {
    await sleep(WORD_MS, undefined, { signal });
    yield { type: "text-delta", id: "1", delta };
  }
  yield { type: "text-end", id: "1" };
  const toolCallId = `call-${results.length}`;
  if (toolName) yield { type: "tool-call", toolCallId, toolName, input: "{}" };
  const finishReason = { unified: toolName ? "tool-calls" : "stop" };
  yield { type: "finish", finishReason, usage: { inputTokens: {}, outputTokens: {} } };
}

function answer(chat, request) {
  const doStream = async (call) => ({ stream: ReadableStream.from(response(chat, call)) });
  const names = { specificationVersion: "v4", provider: "test", modelId: "test" };
  const model = { ...names, supportedUrls: {}, doStream };
  const tool = (name) => ({
    inputSchema: ai.jsonSchema({ type: "object" }),
    async execute() {
      note(chat, name);
      return sleep(TOOL_MS[name], "done");
    },
  });
  const tools = { search: tool("search"), pay: tool("pay") };
  const ask = (window) => ai.streamText({ model, stopWhen: ai.isStepCount(9), ...window });
  return respond(chat, request, ask, { tools, safeTools: ["search"] });
}

const store = new Store({ baseUrl, app: "shop", shutdownMs: 2_000 });
process.once("SIGTERM", () => store.close().then(() => process.exit()));
store.keepTakingOver((takeover) => answer(takeover.chat, takeover));
console.log("ready");
for await (const id of createInterface({ input: process.stdin })) {
  await answer(store.context(id), { message: QUESTION });
}
