// An app that answers with the client's `respond`, the AI SDK and its provider for OpenAI. The
// model is a server on this machine, which a test scripts, and which keeps the requests that it gets.

import { once } from "node:events";
import { createServer } from "node:http";
import { json } from "node:stream/consumers";

import { load, respond } from "../../clients/typescript/dist/esm/frameworks/ai-sdk.js";
import { Store } from "../../clients/typescript/dist/esm/index.js";
import { createOpenAI } from "../../clients/typescript/node_modules/@ai-sdk/openai/dist/index.js";
import * as ai from "../../clients/typescript/node_modules/ai/dist/index.js";

const MODEL = "gpt-4o";

/** Each step of `script` is an async generator of OpenAI's deltas, for one call of the model. */
export async function startApp(url, id) {
  const [script, requests] = [[], []];
  const server = createServer(async (request, response) => {
    requests.push(await json(request));
    response.writeHead(200, { "Content-Type": "text/event-stream" });
    const send = (choice) => response.write(`data: ${JSON.stringify({ choices: [choice] })}\n\n`);
    let finish_reason = "stop";
    for await (const delta of script.shift()()) {
      if (delta.tool_calls) finish_reason = "tool_calls";
      send({ index: 0, delta });
    }
    send({ index: 0, delta: {}, finish_reason });
    response.end("data: [DONE]\n\n");
  }).listen(0, "127.0.0.1");
  await once(server, "listening");
  const baseURL = `http://127.0.0.1:${server.address().port}`;
  const model = createOpenAI({ baseURL, apiKey: "none" }).chat(MODEL);
  const store = new Store({ baseUrl: url });
  return {
    script,
    requests,
    /** Post a message as a page does, and wait for the end of its response. */
    async post(message, settings, options) {
      const chat = store.context(id, { model: MODEL, ...settings });
      const ask = (window) =>
        ai.streamText({ model, stopWhen: ai.isStepCount(9), onError() {}, ...window });
      return (await respond(chat, { message }, ask, options)).text();
    },
    /** Send UI messages that were copied as JSON. Returns the request that the model has got. */
    async resend({ tools = {}, messages: copied }) {
      for (const each of Object.values(tools)) {
        each.inputSchema = ai.jsonSchema(each.inputSchema);
      }
      script.push(says("Again."));
      const messages = await ai.convertToModelMessages(copied);
      await ai.streamText({ model, tools, messages, allowSystemInMessages: true }).consumeStream();
      return requests.pop();
    },
    /** The newest answer, in which the user has approved the call that waits. */
    async approved() {
      const answer = (await load(store.context(id))).at(-1);
      const part = answer.parts.find(({ state }) => state === "approval-requested");
      part.state = "approval-responded";
      part.approval.approved = true;
      return answer;
    },
    stop() {
      server.closeAllConnections();
      server.close();
    },
  };
}

export const question = (id, text) => ({ id, role: "user", parts: [{ type: "text", text }] });

export const tool = (description, execute, more) => ({
  description,
  inputSchema: ai.jsonSchema({ type: "object", properties: { order: { type: "string" } } }),
  execute,
  ...more,
});

export const calls = (name) =>
  async function* () {
    const call = { name, arguments: '{"order":"4411"}' };
    yield { tool_calls: [{ index: 0, id: `call_${name}`, type: "function", function: call }] };
  };

export const says = (content) =>
  async function* () {
    yield { content };
  };
