// @ts-nocheck
// Whatever a page posts, its route responds with a status. Python's tests have the same bodies.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Store } from "contextstore-client";
import * as aiSdk from "contextstore-client/ai-sdk";
import * as server from "contextstore-client/server";

import bodies from "../../../tests/clients/malformed_requests.json" with { type: "json" };
import { newChat } from "./support.mjs";

const store = new Store();
const never = () => assert.fail("The model was called.");
const message = { id: "q", role: "user", parts: [{ type: "text", text: "Hi" }] };

for (const [name, { respond }] of Object.entries({ "ai-sdk": aiSdk, server })) {
  test(`${name}: a malformed body gets 400`, async () => {
    const chat = newChat();
    for (const options of [{}, { guard() {}, branches: true }]) {
      for (const body of [undefined, ...bodies]) {
        const status = await respond(chat, body, never, options).then(
          ({ status }) => status,
          String,
        );
        assert.equal(status, 400, `${JSON.stringify(body)} gets ${status}`);
      }
    }
    assert.deepEqual(await aiSdk.load(chat), []);
  });

  test(`${name}: an id that no chat can have gets 400`, async () => {
    const response = await respond(store.context("a b"), { message }, never, { owner: "ada" });
    assert.equal(response.status, 400);
  });
}

test("openChat finds no chat for a value that is no id", async () => {
  for (const id of [undefined, null, 7, {}, "", "..", "a b", "\ud800", "a".repeat(100_000)])
    for (const access of ["create", "follow"])
      assert.equal(await server.openChat(store, id, "ada", access), undefined);
});
