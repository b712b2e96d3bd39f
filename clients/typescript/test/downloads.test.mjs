// Files of messages, against a real node.

import assert from "node:assert/strict";
import { createHash, randomBytes } from "node:crypto";
import { test } from "node:test";

import { Store } from "contextstore-client";

import { newChat, store } from "./support.mjs";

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

test("a large file comes from the node only as it is read", async () => {
  const MIB = 1 << 20;
  const { id } = newChat();
  const video = randomBytes(20 * MIB + 1);
  const url = `data:video/mp4;base64,${video.toString("base64")}`;
  await store
    .context(id)
    .append({ role: "user", content: [{ type: "image_url", image_url: { url } }] });
  const sha256 = createHash("sha256").update(video).digest("hex");
  let fetched = 0;
  const counting = new Store({
    async fetch(url, init) {
      const response = await fetch(url, init);
      if (`${url}`.includes("/files/")) fetched += Number(response.headers.get("Content-Length"));
      return response;
    },
  });
  const chat = counting.context(id);

  const whole = await chat.file(sha256);
  const hash = createHash("sha256");
  let read = 0;
  for await (const piece of /** @type {any} */ (whole.body)) {
    read += piece.length;
    hash.update(piece);
    assert.ok(fetched - read <= MIB);
  }

  assert.deepEqual([whole.status, hash.digest("hex"), fetched], [200, sha256, video.length]);
  assert.equal(whole.headers.get("Content-Length"), `${video.length}`);
  assert.equal(whole.headers.get("Content-Range"), null);
  const end = await chat.file(sha256, { range: `bytes=-${3 * MIB}` });
  assert.equal(end.status, 206);
  assert.ok(video.subarray(-3 * MIB).equals(Buffer.from(await end.arrayBuffer())));
  await assert.rejects(chat.file(sha256, { range: `bytes=${video.length}-` }), { status: 416 });
  await assert.rejects(chat.file("0".repeat(64), { range: "bytes=0-" }), { name: "NotFound" });
});
