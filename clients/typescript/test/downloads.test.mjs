// Files of messages, against a real node.

import assert from "node:assert/strict";
import { createHash, randomBytes } from "node:crypto";
import { test } from "node:test";

import { newChat } from "./support.mjs";

test("a file comes as a response that a route can return, also in part", async () => {
  const chat = newChat();
  const photo = randomBytes(200_000);
  const url = `data:image/png;base64,${photo.toString("base64")}`;
  await chat.append({ role: "user", content: [{ type: "image_url", image_url: { url } }] });
  const sha256 = createHash("sha256").update(photo).digest("hex");

  const whole = await chat.file(`/v1/contexts/${chat.id}/files/${sha256}`);
  const part = await chat.file(sha256, { range: "bytes=10-19" });

  assert.deepEqual(Buffer.from(await whole.arrayBuffer()), photo);
  assert.equal(whole.headers.get("Content-Type"), "image/png");
  assert.equal(whole.headers.get("X-Content-Type-Options"), "nosniff");
  assert.equal(whole.headers.get("X-Context-Node"), null);
  assert.equal(part.status, 206);
  assert.deepEqual(Buffer.from(await part.arrayBuffer()), photo.subarray(10, 20));
  await assert.rejects(chat.file("0".repeat(64)), { name: "NotFound" });
});
