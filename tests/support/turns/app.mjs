// The app of apps.py with the TypeScript client: `node app.mjs WAY STORE_URL MODEL_URL`. It prints
// its port, and takes each request as a POST.

import { createServer } from "node:http";
import { json } from "node:stream/consumers";
import { setTimeout } from "node:timers/promises";

const client = new URL("../../../clients/typescript", import.meta.url);
const { Conflict, Store } = await import(`${client}/dist/esm/index.js`);
const { load, respond } = await import(`${client}/dist/esm/frameworks/ai-sdk.js`);
const ai = await import(`${client}/node_modules/ai/dist/index.js`);
const { createOpenAI } = await import(`${client}/node_modules/@ai-sdk/openai/dist/index.js`);
const { OpenAI } = await import(`${client}/node_modules/openai/index.mjs`);

const [way, storeUrl, modelUrl] = process.argv.slice(2);
const store = new Store({ baseUrl: storeUrl });
const [baseURL, apiKey, model] = [`${modelUrl}/v1`, "none", "gpt-5.2"];

/** It ignores a stop, as a tool does that has gone too far to turn back. */
async function work(input, headers) {
  const body = JSON.stringify(input);
  const response = await fetch(`${modelUrl}/tool`, { method: "POST", headers, body });
  if (!response.ok) throw new Error("The tool is broken.");
  return (await response.json()).choices[0].message.content;
}

async function withTurn(chat, request, headers) {
  const { question, message, replaces, regenerate, if_busy: ifBusy } = request;
  const { completions } = new OpenAI({ baseURL, apiKey, maxRetries: 0 }).chat;
  const options = { format: "openai", replaces, regenerate, ifBusy };
  const decision = request.decision && { ...request.decision, callId: request.decision.call_id };
  const tools = [{ name: "pay", parameters: { type: "object" }, needsApproval: true }];
  if (request.approval === "stated") chat = store.context(chat.id, { tools });
  const judged = request.approval ? "" : "pay";
  const turn = await chat.turn(decision ?? question ?? message, options);
  const ask = async () => {
    const body = { model, ...(await turn.window("openai")).request };
    const sending = { headers, signal: turn.signal };
    if (!request.stream) return turn.append(await completions.create(body, sending));
    for await (const _ of turn.read(await completions.create({ ...body, stream: true }, sending)));
  };
  try {
    while (turn.answer === undefined && !turn.isPaused) {
      const [call] = turn.calls;
      const undecided = turn.calls.filter(({ name, approved }) => name === judged && !approved);
      if (!call) await ask();
      else if (undecided.includes(call)) await turn.pause(undecided);
      else {
        const running = work(call.arguments, headers);
        const content = await running.catch(() => "The call has failed with an error.");
        await turn.append({ role: "tool", tool_call_id: call.id, content });
      }
    }
  } catch (error) {
    await turn.fail(error).catch(() => {});
  }
  return { ending: turn.ending ?? null, answer: turn.answer ?? "" };
}

/** Sends what `useChat` would send, and reads the response as it does. It always streams. */
async function withRespond(chat, request, headers, takeover) {
  const { message: given, replaces, regenerate, if_busy: ifBusy } = request;
  const parts = [{ type: "text", text: given.content }];
  const message = { id: replaces ?? given.id, role: "user", parts };
  let body = { message, messageId: replaces, trigger: regenerate && "regenerate-message" };
  if (request.decision) body = { message: await decided(chat, request.decision) };
  const inputSchema = ai.jsonSchema({ type: "object" });
  const execute = (input) => work(input, headers);
  const tools = {
    work: { inputSchema, execute, ...(request.reads && { readOnly: true }) },
    pay: { inputSchema, execute, ...(request.approval !== "forgotten" && { needsApproval: true }) },
  };
  const stopWhen = ai.isStepCount(request.steps_max ?? 9);
  const options = { headers, maxRetries: 0, stopWhen, onError() {} };
  const chatModel = createOpenAI({ baseURL, apiKey }).chat(model);
  const ask = (window) => ai.streamText({ model: chatModel, ...options, ...window });
  const answerMs = request.answer_s && 1000 * request.answer_s;
  if (takeover) {
    let onAnswer;
    const promise = new Promise((resolve) => (onAnswer = resolve));
    await respond(chat, takeover, ask, { tools, onAnswer, steer: true });
    return promise.then(({ ending, text }) => ({ ending, answer: text }));
  }
  const response = await respond(chat, body, ask, {
    tools,
    ifBusy,
    answerMs,
    steer: true, // The scenarios expect the same turns of every client.
    metadata: given.metadata,
  });
  if (!response.ok) return { status: response.status };

  const transport = new ai.DefaultChatTransport({ fetch: async () => response });
  const stream = await transport.reconnectToStream({ chatId: chat.id });
  let shown = { parts: [], metadata: { ending: "stopped" } };
  const continued = request.decision && body.message;
  for await (shown of ai.readUIMessageStream({ stream, message: continued }));
  const isPaused = shown.parts.some(({ state }) => state === "approval-requested");
  const said = shown.parts.slice(shown.parts.findLastIndex(ai.isToolUIPart) + 1);
  const answer = said.map(({ text }) => text ?? "").join("");
  return { ending: shown.metadata?.ending ?? (isPaused ? null : "completed"), answer };
}

/** The answer with a call, as a page sends it after its user's click. */
async function decided(chat, { call_id, approved, reason }) {
  const isCall = (part) => part.toolCallId === call_id;
  const answer = (await load(chat)).findLast(({ parts }) => parts.some(isCall));
  const part = answer.parts.find(isCall);
  const approval = { id: part.approval?.id, approved, reason };
  if (part.state === "approval-requested")
    Object.assign(part, { state: "approval-responded", approval });
  return answer;
}

async function withTakeover(named, request, headers) {
  let result;
  const resume = async (takeover) => {
    result = await withRespond(takeover.chat, request, headers, takeover);
  };
  while (!(await named.takeOver(resume))) await setTimeout(20);
  return result;
}

function answer(request) {
  const headers = { "X-Chat": request.chat };
  const own = request.worker ? new Store({ baseUrl: storeUrl, app: request.worker }) : store;
  if (request.takes_over) return withTakeover(own, request, headers);
  return (way === "respond" ? withRespond : withTurn)(own.context(request.chat), request, headers);
}

const server = createServer(async (incoming, outgoing) => {
  const request = await json(incoming);
  const result = await answer(request).catch((error) =>
    error instanceof Conflict ? { status: error.status } : { error: error.stack },
  );
  outgoing.end(JSON.stringify(result));
}).listen(0, "127.0.0.1", () => console.log(server.address().port));
