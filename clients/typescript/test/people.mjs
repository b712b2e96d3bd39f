// @ts-nocheck
// What the tests of users, audiences and errors share.

import { randomUUID } from "node:crypto";

import { isStepCount, jsonSchema, streamText } from "ai";
import { load, openChat, respond } from "contextstore-client/ai-sdk";

import { mockModel } from "./models.mjs";
import { outline } from "./pages.mjs";
import { store } from "./support.mjs";

export const inputSchema = jsonSchema({ type: "object" });
export const json = JSON.stringify;
export const question = (text, id = randomUUID()) => ({
  id,
  role: "user",
  parts: [{ type: "text", text }],
});
export const askWith = (model) => (window) =>
  streamText({ model, stopWhen: isStepCount(9), onError() {}, ...window });
export const shown = async (chat) => (await load(chat)).flatMap(outline);

/** Ask a question, which a model answers with these steps. Returns the response's text. */
export async function say(chat, text, steps, options) {
  const ask = askWith(mockModel(steps));
  return (await respond(chat, { message: question(text) }, ask, options)).text();
}

/** A chat of a new user `ann` with the member `bob`, and the staff's handle. */
export async function team(of = store, settings = {}) {
  const id = randomUUID();
  const users = { ann: `ann-${id}`, bob: `bob-${id}` };
  const ann = await openChat(of, id, users.ann, "create", settings);
  await ann.addMember(users.bob);
  const bob = await openChat(of, id, users.bob, "write", settings);
  return { id, users, ann, bob, staff: store.context(id) };
}
