// @ts-nocheck
// Decisions and stops that meet a running answer. tests/clients/test_provider_endings.py has the
// providers' own ways to end a response.

import { until } from "./browser.mjs";
import assert from "node:assert/strict";
import { test } from "node:test";

import { isStepCount, streamText, tool } from "ai";
import { follow, respond } from "contextstore-client/ai-sdk";
import { callState, LivePage } from "contextstore-client/browser";
import { z } from "zod";

import { mockModel } from "./models.mjs";
import { newChat } from "./support.mjs";

const message = { id: "q", role: "user", parts: [{ type: "text", text: "Count." }] };

/** A page whose model calls a slow tool and one that needs an approval, in one step. */
async function decidingPage(context) {
  const [chat, slow, paid] = [newChat(), Promise.withResolvers(), []];
  const inputSchema = z.object({});
  const tools = {
    track: tool({ inputSchema, execute: () => slow.promise }),
    pay: tool({ inputSchema, needsApproval: true, execute: async () => paid.push("paid") }),
  };
  const calls = ["track", "pay"].map((toolName) => ({ toolName, toolCallId: toolName }));
  const model = mockModel([calls, "Done."]);
  const ask = (window) => streamText({ model, stopWhen: isStepCount(5), ...window });
  const fetch = async (url, init) => {
    const request = new Request(`http://page${url}`, init);
    if (request.method === "GET") return follow(chat, request);
    return respond(chat, await request.json(), ask, { tools });
  };
  const page = new LivePage(`/chats/${chat.id}`, { fetch });
  context.after(page.connect());
  await page.send("Pay.");
  const part = (id) => page.state.messages[1]?.parts.find(({ toolCallId }) => toolCallId === id);
  await until(() => part("pay") && callState(part("pay")) === "asking");
  const decide = (approved) =>
    page.decide(page.state.messages[1], part("pay").approval.id, approved);
  return { chat, page, slow, paid, part, decide };
}

for (const approved of [false, true]) {
  test(`the decision ${approved} is taken while another tool runs`, async (context) => {
    const { page, slow, paid, part, decide } = await decidingPage(context);

    await decide(approved);
    slow.resolve("In Oslo.");

    await until(() => page.state.turn?.state === "completed");
    assert.equal(callState(part("pay")), approved ? "done" : "denied");
    assert.deepEqual([part("track").output, paid.length], ["In Oslo.", Number(approved)]);
  });
}

test("a stop cancels a call whose approval is still waiting for another tool", async (context) => {
  const { chat, page, slow, paid, part, decide } = await decidingPage(context);
  await decide(true);

  await chat.stop();
  slow.resolve("In Oslo.");

  await until(() => page.state.turn?.state === "stopped" && part("track").output);
  assert.deepEqual([callState(part("pay")), paid], ["cancelled", []]);
});

for (const hasPage of [true, false]) {
  test(`onAnswer gets the text of a stopped answer, ${hasPage ? "with" : "without"} a page`, async () => {
    const [chat, told] = [newChat(), Promise.withResolvers()];
    const model = mockModel(["One two three four five"], new Promise(() => {}));
    const ask = (window) => streamText({ model, ...window });
    const response = await respond(chat, { message }, ask, { onAnswer: told.resolve });
    if (hasPage) void response.text();
    else await response.body.cancel();
    await until(async () => JSON.stringify(await chat.page()).includes("One two"));

    await chat.stop();

    const { text, ending, usage, usageEstimated } = await told.promise;
    assert.deepEqual([text, ending, usageEstimated], ["One two", "stopped", true]);
    assert.equal(usage.output_tokens, 2);
  });
}
