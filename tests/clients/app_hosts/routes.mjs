// A chat's routes, which use only what every host has.

import { createOpenAI } from "@ai-sdk/openai";
import { isStepCount, streamText, tool } from "ai";
import { Store } from "contextstore-client";
import { follow, followList, openChat, respond, resume, stop } from "contextstore-client/ai-sdk";
import { modelFetch } from "contextstore-client/model-fetch";
import * as server from "contextstore-client/server";
import OpenAI from "openai";
import { z } from "zod";

// All requests share it. workerd allows no I/O, timers or random numbers here.
const store = new Store({ app: "shop", retryMs: 10_000 });

const { MODEL_URL } = process.env;
const openai = createOpenAI({ baseURL: MODEL_URL, apiKey: "none", fetch: modelFetch });
const model = openai.chat("gpt-5.2");
const inputSchema = z.object({});
const tools = {
  track: tool({ inputSchema, execute: async () => "It is on its way." }),
  refund: tool({ inputSchema, needsApproval: true, execute: async () => "It is paid back." }),
};
const ask = (window) => streamText({ model, stopWhen: isStepCount(5), ...window });

const sdk = new OpenAI({ baseURL: MODEL_URL, apiKey: "none", fetch: modelFetch });

/** The same chat without the AI SDK. Its other routes are the same functions in both entries. */
function respondWithSdk(chatId, user, body, waitUntil) {
  const parameters = { type: "object" };
  const definitions = [
    { name: "track", parameters },
    { name: "refund", parameters, needsApproval: true },
  ];
  const chat = store.context(chatId, { model: "gpt-5.2", tools: definitions });
  const askSdk = ({ request }, { signal }) =>
    sdk.chat.completions.create({ model: "gpt-5.2", stream: true, ...request }, { signal });
  const runTool = ({ name }) => tools[name].execute();
  return server.respond(chat, body, askSdk, { owner: user, runTool, waitUntil });
}

/** The ids of the chats for which a promise of `waitUntil` has resolved. */
const stored = [];

/** The test decides how long this takes, and whether it fails. */
async function search(question) {
  const response = await fetch(`${MODEL_URL}/search`, { method: "POST", body: question });
  if (!response.ok) throw new Error("The secret index is down.");
  return response.json();
}

/**
 * The paths are /USER/chats, and /USER/chats/ID with an optional /stream or /search. With /server
 * in place of /chats, the entry `server` answers.
 */
export async function route(request, waitUntil = () => {}) {
  const [, user, name, id, action] = new URL(request.url).pathname.split("/");
  if (name === "stored") return Response.json(stored);
  if (name === "takeovers") {
    const goOn = (takeover) => respond(takeover.chat, takeover, ask, { tools });
    return Response.json(await store.takeOver(goOn));
  }
  if (!id) return followList(store, { user }, request);
  if (name === "server" && request.method === "POST")
    return respondWithSdk(id, user, await request.json(), waitUntil);

  const purpose = { GET: "follow", POST: "create", DELETE: "write" }[request.method];
  const chat = await openChat(store, id, user, purpose, { model: "gpt-5.2" });
  if (!chat) return new Response(null, { status: 403 });
  if (request.method === "DELETE") return stop(chat);
  if (request.method === "GET") return action === "stream" ? resume(chat) : follow(chat, request);
  return respond(chat, await request.json(), ask, {
    tools,
    passages: action === "search" ? search : undefined,
    waitUntil: (promise) => waitUntil(promise.then(() => stored.push(id))),
  });
}
