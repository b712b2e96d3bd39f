// Models for the AI SDK that run offline.

import { MockLanguageModelV4 } from "ai/test";

import { seededChoice } from "./support.mjs";

/**
 * A stream that waits for a promise before its last chunks.
 *
 * @param {any[]} chunks
 * @param {Promise<void>} [others]
 */
export function toStream(chunks, others) {
  return new ReadableStream({
    async pull(controller) {
      if (chunks.length === 5) await others;
      if (chunks.length) controller.enqueue(chunks.shift());
      else controller.close();
    },
  });
}
/**
 * A model that says these texts, one a call. An object is a tool call, and a list has several.
 *
 * @param {(string | object)[]} answers
 * @param {Promise<void>} [others] The model waits for this before its last words.
 */
export function mockModel(answers, others) {
  return new MockLanguageModelV4({
    async doStream() {
      const answer = answers.shift();
      const isText = typeof answer === "string";
      const deltas = isText ? answer.split(/(?= )/) : [];
      const usage = { inputTokens: { total: 1 }, outputTokens: { total: 1 } };
      const parts = isText
        ? [
            { type: "text-start", id: "1" },
            ...deltas.map((delta) => ({ type: "text-delta", id: "1", delta })),
            { type: "text-end", id: "1" },
          ]
        : [answer].flat().map((call) => ({
            type: "tool-call",
            toolCallId: `c${answers.length}`,
            input: "{}",
            ...call,
          }));
      const unified = isText ? "stop" : "tool-calls";
      const finish = { type: "finish", finishReason: { unified }, usage };
      return { stream: toStream([...parts, finish], others) };
    },
  });
}

/**
 * A model that says something or calls one of these tools. Two with the same seed answer alike.
 *
 * @param {number} seed
 * @param {string[]} tools
 */
export function scripted(seed, tools) {
  const choose = seededChoice(seed);
  const answers = Array.from({ length: 200 }, (_, number) =>
    choose([...tools.map((toolName) => ({ toolName })), "Yes.", "Yes.", `Answer ${number}`]),
  );
  return mockModel(answers);
}
