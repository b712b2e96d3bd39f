// As chat_app.py, with `respond` and `resume` of the client in the folder `plan.client`.

import { json } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";

const plan = await json(process.stdin);
const { Store } = await import(`${plan.client}/dist/esm/index.js`);
const { load, respond, resume } = await import(`${plan.client}/dist/esm/frameworks/ai-sdk.js`);
const { streamText } = await import(`${plan.client}/node_modules/ai/dist/index.js`);
const store = new Store({ baseUrl: plan.urls.join(",") });
let updates = [];

async function* modelStream(pieces) {
  for (const [index, delta] of pieces.entries()) {
    await sleep(1000 * plan.piece_s);
    if (!index) yield { type: "text-start", id: "1" };
    yield { type: "text-delta", id: "1", delta };
  }
  yield { type: "text-end", id: "1" };
  const usage = { inputTokens: {}, outputTokens: { total: 300 } };
  yield { type: "finish", finishReason: { unified: "stop" }, usage };
}

async function holdTurn({ id, question, pieces }, number) {
  await sleep((1000 * number) / plan.turns_per_s);
  const chat = store.context(id, { model: plan.model, budget: plan.budget });
  if (number % 4 === 0) await load(chat, { limit: 20 });
  const doStream = async () => ({ stream: ReadableStream.from(modelStream(pieces)) });
  const model = {
    specificationVersion: "v4",
    provider: "test",
    modelId: plan.model,
    supportedUrls: {},
    doStream,
  };
  const message = { id: "new", role: "user", parts: [{ type: "text", text: question }] };
  const response = await respond(chat, { message }, (window) => streamText({ model, ...window }));
  const shown = response.text();
  if (plan.mode === "followed") {
    const followed = await (await resume(chat)).text();
    updates.push(followed.match(/"delta":"[^"]/g).length);
  }
  if ((await shown).includes('"type":"error"')) throw new Error(await shown);
}

await Promise.all(plan.warm_up.map(holdTurn));
updates = [];
console.log("warm");
const began = process.cpuUsage();
await Promise.all(plan.chats.map(holdTurn));
const { user, system } = process.cpuUsage(began);
console.log(JSON.stringify({ cpu_s: (user + system) / 1e6, updates, lag_s: [], window_s: [] }));
