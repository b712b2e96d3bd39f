// @ts-nocheck
// The option `owner` of `respond`, against a real node.

import assert from "node:assert/strict";
import { test } from "node:test";

import { streamText } from "ai";
import { Store } from "contextstore-client";
import { loadInfo, respond } from "contextstore-client/ai-sdk";

import { mockModel } from "./models.mjs";
import { newChat } from "./support.mjs";

const question = (id) => ({ id, role: "user", parts: [{ type: "text", text: "Well?" }] });
const ask = (window) => streamText({ model: mockModel(["Hi."]), ...window });

for (const settings of [{}, { budget: 4_000, instructions: "Be brief. ".repeat(500) }]) {
  test(`a question checks its owner, with ${Object.keys(settings).length} settings`, async () => {
    const chat = newChat(settings);
    const statusOf = async (owner, id) => {
      const response = await respond(chat, { message: question(id) }, ask, { owner });
      assert.equal(/Hi\./.test(await response.text()), response.ok);
      return response.status;
    };

    assert.equal(await statusOf(undefined, "q0"), 404);
    assert.equal(await loadInfo(chat), undefined);
    assert.equal(await statusOf("ada", "q1"), 200);
    assert.equal(await statusOf("ada", "q1"), 200, "a repeated request gets the same answer");
    const before = await loadInfo(chat);
    assert.deepEqual(before.metadata, { user: "ada" });
    for (const other of ["bob", "", null, undefined]) {
      assert.equal(await statusOf(other, "q1"), 404);
      assert.equal(await statusOf(other, "q2"), 404);
    }
    assert.deepEqual(await loadInfo(chat), before);
    await chat.delete();
    assert.equal(await statusOf("ada", "q3"), 404);
  });
}

test("the owner is checked in one request, and a takeover gets that user", async (context) => {
  const { id } = newChat();
  const requests = [];
  const noting = (url, init) => {
    requests.push({ path: new URL(url).pathname, body: init.body });
    return fetch(url, init);
  };
  const store = new Store({ app: id, fetch: noting });
  context.after(() => store.close());

  const response = await respond(store.context(id), { message: question("q") }, ask, {
    owner: "ada",
  });
  await response.text();

  const first = requests.find(({ path }) => path.startsWith("/v1/contexts"));
  assert.match(first.path, /\/turns$/);
  assert.equal((await new Response(first.body).json()).recovery.user, "ada");
});
