// @ts-nocheck
// Writes an answer with 30 tool results of 12 kB: `node long-answer.mjs CALLS_IN_STEP`. It prints
// the bytes that the node's log has grown by, and those of the answer. The node must be idle.

import { randomBytes } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

import { isStepCount, jsonSchema, streamText } from "ai";
import { MockLanguageModelV4 } from "ai/test";
import { load, respond } from "contextstore-client/ai-sdk";

import { toStream } from "./models.mjs";
import { newChat } from "./support.mjs";

const [CALLS, callsInStep] = [30, Number(process.argv[2])];
let called = 0;

const model = new MockLanguageModelV4({
  async doStream() {
    const calls = Array.from({ length: Math.min(callsInStep, CALLS - called) }, (_, index) => ({
      type: "tool-call",
      toolCallId: `c${called++}`,
      toolName: "read",
      input: JSON.stringify({ index }),
    }));
    const text = ["start", "delta", "end"].map((edge) => ({ type: `text-${edge}`, id: "1" }));
    text[1].delta = "One moment.";
    const finishReason = { unified: calls.length ? "tool-calls" : "stop" };
    const finish = { type: "finish", finishReason, usage: { inputTokens: {}, outputTokens: {} } };
    return { stream: toStream([...text, ...calls, finish]) };
  },
});

/** The results come one by one, each late enough for a save of its own. Random text does not shrink. */
const execute = ({ index }) => sleep(150 * (index + 1), randomBytes(9_000).toString("base64"));

async function logBytes() {
  const metrics = await (await fetch(`${process.env.CONTEXTSTORE_URL}/metrics`)).text();
  return Number(/^contextstore_log_bytes_total (\S+)/m.exec(metrics)[1]);
}

const [chat, before] = [newChat({ budget: 1_000_000 }), await logBytes()];
const message = { id: "q", role: "user", parts: [{ type: "text", text: "Read them all." }] };
const ask = (window) => streamText({ model, stopWhen: isStepCount(CALLS + 1), ...window });
const tools = { read: { inputSchema: jsonSchema({ type: "object" }), execute } };
await (await respond(chat, { message }, ask, { tools })).text();
const [, answer] = await load(chat);
console.log(JSON.stringify([(await logBytes()) - before, JSON.stringify(answer).length]));
