// `node ui_chunks.mjs STORE_URL` reads lists of UI chunks by name from its input. It answers
// two chats with each, and prints the message that the AI SDK's own reader makes of them.

import { json } from "node:stream/consumers";
import { setTimeout } from "node:timers/promises";

const client = new URL("../../../clients/typescript", import.meta.url);
const { Store } = await import(`${client}/dist/esm/index.js`);
const { respond } = await import(`${client}/dist/esm/frameworks/ai-sdk.js`);
const { readUIMessageStream } = await import(`${client}/node_modules/ai/dist/index.js`);

const store = new Store({ baseUrl: process.argv[2] });
const message = { id: "q", role: "user", parts: [{ type: "text", text: "Well?" }] };
const read = {};

/** With these pauses, the client saves the answer's steps before it has seen the next. */
async function* slowly(chunks) {
  for (const chunk of structuredClone(chunks)) yield await setTimeout(150, chunk);
}

async function answer([id, chunks]) {
  const stream = () => ReadableStream.from(structuredClone(chunks));
  await (await respond(store.context(`typescript-${id}`), { message }, stream)).text();
  const paced = () => ReadableStream.from(slowly(chunks));
  await (await respond(store.context(`slow-typescript-${id}`), { message }, paced)).text();
  read[id] = { parts: [] };
  for await (read[id] of readUIMessageStream({ stream: stream() }));
}

await Promise.all(Object.entries(await json(process.stdin)).map(answer));
await store.close();
console.log(JSON.stringify(read));
