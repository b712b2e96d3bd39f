// Large files in messages, against a real node.

import assert from "node:assert/strict";
import { test } from "node:test";

import { newChat } from "./support.mjs";

test("a large photo comes back as bytes, or as a reference that an append takes", async () => {
  const bytes = new Uint8Array(1_200_000).map((_, at) => at % 251);
  bytes.set([0xff, 0xd8, 0xff]);
  const message = { role: "user", content: [{ image: { format: "jpeg", source: { bytes } } }] };
  const chat = newChat();

  const window = await chat.step("bedrock", message);
  const { messages } = await chat.page({ format: "bedrock", media: "reference" });
  await chat.append(messages);
  const followed = chat.follow({ afterSeq: 1, format: "bedrock" });
  const { value } = await followed.next();
  await followed.return();

  assert.deepEqual([window.messages[0], value], [message, message]);
  assert.match(JSON.stringify(messages), /"bytes":"\/v1\/contexts\/[^/]+\/files\/\w{64}"/);
});
