/**
 * Answers a question with each recording, through the real SDKs and TypeScript's `turn`.
 *
 * `replay.py` says what this reads and prints. `turn.read` takes the streams of OpenAI's SDK. The
 * others, and all in 0.4, are put together first, and `given` is the result.
 */

import { createRequire } from "node:module";
import { json } from "node:stream/consumers";

const task = await json(process.stdin);
const require = createRequire(new URL("../../clients/typescript/", import.meta.url));
const { Store } = require(`${task.checkout}/clients/typescript/dist/cjs/index.js`);
const options = { baseURL: task.models_url, apiKey: "none", maxRetries: 0, logLevel: "off" };
const openai = new (require("openai").OpenAI)(options);
const claude = new (require("@anthropic-ai/sdk").Anthropic)(options).beta.messages;
const httpOptions = { baseUrl: task.models_url };
const gemini = new (require("@google/genai").GoogleGenAI)({ apiKey: "none", httpOptions }).models;

const WHOLE = {
  openai: (request) => openai.chat.completions.create(request),
  "openai-responses": (request) => openai.responses.create(request),
  anthropic: (request) => claude.create({ max_tokens: 1000, ...request }),
  gemini: (request) => gemini.generateContent(request),
};
const STREAMED = {
  openai: (request) => openai.chat.completions.stream(request).finalChatCompletion(),
  "openai-responses": (request) => openai.responses.stream(request).finalResponse(),
  anthropic: (request) => claude.stream({ max_tokens: 1000, ...request }).finalMessage(),
  gemini: joinGemini,
};

/** Gemini's SDK has no helper. */
async function joinGemini(request) {
  const [response, candidate, parts, groundingChunks] = [{}, {}, [], []];
  for await (const chunk of await gemini.generateContentStream(request)) {
    const first = chunk.candidates?.[0] ?? {};
    Object.assign(response, chunk);
    Object.assign(candidate, first);
    parts.push(...(first.content?.parts ?? []));
    groundingChunks.push(...(first.groundingMetadata?.groundingChunks ?? []));
  }
  Object.assign(candidate, { content: { parts, role: "model" } });
  return { ...response, candidates: [{ ...candidate, groundingMetadata: { groundingChunks } }] };
}

async function replay(store, { id, format, model, is_streamed, last_answer }) {
  const chat = store.context(id, { model, budget: 1_000_000 });
  const requestOf = async (turn) => ({ model: "recorded", ...(await turn.window(format)).request });
  const seen = { error: "", calls: [] };
  let turn = await chat.turn({ id: "q-1", role: "user", content: id });
  try {
    const request = await requestOf(turn);
    if (!is_streamed) {
      await turn.append(await WHOLE[format](request));
    } else if (turn.read && format.startsWith("openai")) {
      for await (const _ of turn.read(await WHOLE[format]({ ...request, stream: true })));
    } else {
      seen.given = await STREAMED[format](request);
      await turn.append(seen.given);
    }
    // In 0.4, only the window has the calls.
    const waiting = async () => (turn.ending ? [] : (await turn.window(format)).waiting_calls);
    const calls = Array.isArray(turn.calls) ? turn.calls : await waiting();
    for (const call of calls) {
      seen.calls.push({ name: call.name, arguments: call.arguments ?? call.input });
      await turn.append({ role: "tool", tool_call_id: call.id, content: "Done." });
    }
  } catch (error) {
    seen.error = `${error.name}: ${error.message}`;
    await turn.fail(error).catch(() => {});
  }
  seen.ending = turn.ending ?? "more";
  if (turn.ending) turn = await chat.turn({ id: "q-2", role: "user", content: "Go on." });
  // The server keeps the request, and refuses it.
  await WHOLE[format](await requestOf(turn)).catch(() => {});
  await turn.append({ role: "assistant", content: last_answer });
  return seen;
}

console.warn = () => {};
const store = new Store({ baseUrl: task.store_url });
for (const job of task.jobs) console.log(JSON.stringify(await replay(store, job)));
