// The app of apps.py in TypeScript: `node app.mjs STORE_URL`. It reads and writes lines of JSON.

import assert from "node:assert/strict";
import { createInterface } from "node:readline";

const client = new URL("../../../clients/typescript", import.meta.url);
const { Rejected, Store, Withdrawn } = await import(`${client}/dist/esm/index.js`);
const { respond } = await import(`${client}/dist/esm/frameworks/ai-sdk.js`);
const ai = await import(`${client}/node_modules/ai/dist/index.js`);
const { openai } = await import(`${client}/node_modules/@ai-sdk/openai/dist/index.js`);

const store = new Store({ baseUrl: process.argv[2] });

/** Objects to an answer when its words have begun to reach the page. */
function guard() {
  let said = "";
  return new TransformStream({
    transform(part, stream) {
      stream.enqueue(part);
      if (part.type === "text-delta") said += part.text;
      if (said.includes("nsa")) throw new Withdrawn("This answer was not fit to show.");
    },
  });
}

/** `onStored` is called once the question is stored. */
async function answer(asked, onStored) {
  const { model, instructions, budget, replaces, regenerate } = asked;
  const seen = { paid: 0, token_budget: null, hidden: [], text: "", ending: "failed" };
  const parts = [{ type: "text", text: asked.text }];
  if (asked.image) parts.push({ type: "file", mediaType: "image/png", url: asked.image });
  const message = { id: replaces ?? asked.id, role: "user", parts };
  const body = { message, messageId: replaces, trigger: regenerate && "regenerate-message" };
  let other = null;
  async function execute() {
    if (asked.meanwhile && !seen.paid)
      await new Promise((stored) => (other = answer(asked.meanwhile, stored)));
    if (asked.stops) await store.context(asked.chat).stop();
    seen.paid++;
    if (asked.objects === "tool") throw new Withdrawn("This answer was not fit to show.");
    return `Receipt for ${asked.text}`;
  }
  const inputSchema = ai.jsonSchema({ type: "object" });
  const passages = (query) => {
    seen.query = query;
    if (asked.guard === "question" || query.includes("Forbidden"))
      throw new Rejected("We cannot help with that.");
    const [length, words] = asked.documents ?? [];
    const page = (_, number) => ({ text: "word ".repeat(words), title: `Page ${number}` });
    return length ? Array.from({ length }, page) : (asked.passages ?? []);
  };
  async function moderate({ text }) {
    (seen.checked ??= []).push(text);
    if (text.includes("Crash")) throw new Error("The moderation is down.");
    if (text.includes("Forbidden")) throw new Rejected("We cannot help with that.");
  }
  const call = (window) =>
    ai.streamText({
      model: asked.responses ? openai.responses(model) : openai.chat(model),
      instructions,
      maxRetries: 0,
      stopWhen: ai.isStepCount(9),
      onError() {},
      experimental_transform: asked.guard === "answer" ? guard : [],
      ...window,
    });
  const asUiStream = (window, { onError }) =>
    ai.toUIMessageStream({
      stream: call(window).stream,
      onError: asked.stream === "writer" ? onError : (error) => error.message,
    });
  const ask = asked.stream ? asUiStream : call;
  const onAnswer = ({ text, ending, tokenBudget = null, hidden = [] }) => {
    if (asked.objects === "onAnswer") throw new Withdrawn("This answer was not fit to show.");
    Object.assign(seen, { text, ending, token_budget: tokenBudget, hidden });
  };
  let stored;
  const response = await respond(store.context(asked.chat, { model, budget }), body, ask, {
    tools: { pay: { description: "Pays.", inputSchema, execute } },
    name: asked.name ?? undefined,
    passages: asked.moderated && !asked.searching ? undefined : passages,
    guard: asked.moderated ? moderate : undefined,
    steer: asked.moderated, // As in Python.
    onAnswer,
    waitUntil: (promise) => (stored = promise),
  }).catch((error) => assert.match(error.message, /moderation/));
  onStored?.();
  if (!response) return seen;
  const transport = new ai.DefaultChatTransport({ fetch: async () => response });
  const stream = await transport.reconnectToStream({ chatId: asked.chat });
  const onError = (error) => (seen.error = error.message);
  for await (seen.shown of ai.readUIMessageStream({ stream, onError }));
  await stored;
  return { ...seen, meanwhile: await other };
}

for await (const line of createInterface({ input: process.stdin }))
  console.log(JSON.stringify(await answer(JSON.parse(line))));
