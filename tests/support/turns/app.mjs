// The app of apps.py with the TypeScript client: `node app.mjs WAY STORE_URL MODEL_URL`. It prints
// its port, and takes each request as a POST.

import { createServer } from "node:http";
import { json } from "node:stream/consumers";

const client = new URL("../../../clients/typescript", import.meta.url);
const { Conflict, Store } = await import(`${client}/dist/esm/index.js`);
const { respond } = await import(`${client}/dist/esm/frameworks/ai-sdk.js`);
const ai = await import(`${client}/node_modules/ai/dist/index.js`);
const { createOpenAI } = await import(`${client}/node_modules/@ai-sdk/openai/dist/index.js`);
const { OpenAI } = await import(`${client}/node_modules/openai/index.mjs`);

const [way, storeUrl, modelUrl] = process.argv.slice(2);
const store = new Store({ baseUrl: storeUrl });
const [baseURL, apiKey, model] = [`${modelUrl}/v1`, "none", "gpt-5.2"];

/** It ignores a stop, as a tool does that has gone too far to turn back. */
async function work(headers) {
  const response = await fetch(`${modelUrl}/tool`, { method: "POST", headers, body: "{}" });
  return (await response.json()).choices[0].message.content;
}

async function withTurn(chat, request, headers) {
  const { question, message, replaces, regenerate, if_busy: ifBusy } = request;
  const { completions } = new OpenAI({ baseURL, apiKey, maxRetries: 0 }).chat;
  const options = { format: "openai", replaces, regenerate, ifBusy };
  const turn = await chat.turn(question ?? message, options);
  const ask = async () => {
    const body = { model, ...(await turn.window("openai")).request };
    const sending = { headers, signal: turn.signal };
    if (!request.stream) return completions.create(body, sending);
    const stream = completions.stream(body, sending);
    for await (const { choices } of stream) turn.write(choices[0]?.delta.content);
    return stream.finalChatCompletion();
  };
  try {
    while (turn.answer === undefined) {
      const { type, tool_call_id } = turn.messages.at(-1)?.parts.at(-1) ?? {};
      if (type !== "tool_call") await turn.append(await ask());
      else await turn.append({ role: "tool", tool_call_id, content: await work(headers) });
    }
  } catch (error) {
    await turn.fail(error).catch(() => {});
  }
  return { ending: turn.ending, answer: turn.answer ?? "" };
}

/** Sends what `useChat` would send, and reads the response as it does. It always streams. */
async function withRespond(chat, request, headers) {
  const { message: given, replaces, regenerate, if_busy: ifBusy } = request;
  const parts = [{ type: "text", text: given.content }];
  const message = { id: replaces ?? given.id, role: "user", parts, metadata: given.metadata };
  const body = { message, messageId: replaces, trigger: regenerate && "regenerate-message" };
  const inputSchema = ai.jsonSchema({ type: "object" });
  const tools = { work: { inputSchema, execute: () => work(headers) } };
  const options = { headers, maxRetries: 0, stopWhen: ai.isStepCount(9), onError() {} };
  const chatModel = createOpenAI({ baseURL, apiKey }).chat(model);
  const ask = (window) => ai.streamText({ model: chatModel, ...options, ...window });
  const response = await respond(chat, body, ask, { tools, ifBusy });
  if (!response.ok) return { status: response.status };

  const transport = new ai.DefaultChatTransport({ fetch: async () => response });
  const stream = await transport.reconnectToStream({ chatId: chat.id });
  let shown = { parts: [], metadata: { ending: "stopped" } };
  for await (shown of ai.readUIMessageStream({ stream }));
  const said = shown.parts.slice(shown.parts.findLastIndex(ai.isToolUIPart) + 1);
  const answer = said.map(({ text }) => text ?? "").join("");
  return { ending: shown.metadata?.ending ?? "completed", answer };
}

const server = createServer(async (incoming, outgoing) => {
  const request = await json(incoming);
  const run = way === "respond" ? withRespond : withTurn;
  const result = await run(store.context(request.chat), request, { "X-Chat": request.chat }).catch(
    (error) => (error instanceof Conflict ? { status: error.status } : { error: error.stack }),
  );
  outgoing.end(JSON.stringify(result));
}).listen(0, "127.0.0.1", () => console.log(server.address().port));
