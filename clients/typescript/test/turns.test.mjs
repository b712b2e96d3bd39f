// A turn is asked once and answered once, however often it is tried.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Conflict, Store, TurnTaken } from "contextstore-client";
import { answerIn } from "../dist/esm/turn.js";
import { newChat } from "./support.mjs";

const QUESTION = { id: "m1", role: "user", content: "Is it warm in Oslo?" };
const CALL = {
  role: "assistant",
  content: null,
  tool_calls: [{ id: "c1", type: "function", function: { name: "weather", arguments: "{}" } }],
};
const RESULT = { role: "tool", tool_call_id: "c1", content: "-3" };
const ANSWER = { role: "assistant", content: "No." };

test("many tries at once ask the model once", async () => {
  const { id } = newChat();
  /** @type {number[]} */
  const asked = [];
  async function attempt() {
    const chat = new Store().context(id);
    const turn = await chat.turn(QUESTION);
    while (turn.answer === undefined) {
      const { messages } = await chat.window("openai");
      asked.push(messages.length);
      await turn.append(messages.length > 1 ? ANSWER : [CALL, RESULT]);
    }
    return turn.answer;
  }
  const answers = await Promise.all(Array.from({ length: 8 }, attempt));
  answers.push(await attempt());

  assert.deepEqual(answers, Array(9).fill("No."));
  assert.deepEqual(asked, [1, 3]);
  assert.equal((await new Store().context(id).info()).last_seq, 4);
});

test("answers belong to their question, also when others come in between", async () => {
  const chat = newChat();
  const first = await chat.turn(QUESTION);
  const second = await chat.turn({ ...QUESTION, id: "m2" });
  await first.append(ANSWER);
  assert.equal(second.answer, undefined);
  await second.append({ ...ANSWER, content: "Yes." });
  const again = await chat.turn(QUESTION);
  assert.deepEqual([again.answer, again.messages.length], ["No.", 1]);
});

test("a turn whose worker failed goes on at once", async () => {
  const chat = newChat();
  for (const message of [CALL, RESULT]) {
    const turn = await chat.turn(QUESTION); // does not wait for `answerMs`, which is ten minutes
    await turn.append(message);
    await turn.leave();
  }
  await (await chat.turn(QUESTION)).leave();
  const last = await chat.turn(QUESTION);
  assert.equal(last.messages.length, 2);
  await last.append(ANSWER);
});

test("an answer without a word ends a turn", async () => {
  const turn = await newChat().turn(QUESTION);
  await turn.append({ candidates: [{ content: { role: "model" } }] }); // Gemini
  assert.equal(turn.answer, "");
});

test("a turn whose worker hangs is taken over", async () => {
  const chat = newChat();
  const dead = await chat.turn(QUESTION, { answerMs: 500 });
  await dead.append(CALL);

  const second = await chat.turn(QUESTION);
  assert.equal(second.answer, undefined);
  await second.append(RESULT);
  await assert.rejects(dead.append({ ...RESULT, content: "-4" }), TurnTaken);
  await second.append(ANSWER);

  assert.equal((await chat.turn(QUESTION)).answer, "No.");
  assert.equal((await chat.page()).seqs.length, 4);
});

test("a question needs an id, and keeps its words", async () => {
  const chat = newChat();
  await assert.rejects(chat.turn({ role: "user", content: "Hello" }), /needs an id/);
  await chat.turn(QUESTION);
  await assert.rejects(chat.turn({ ...QUESTION, content: "Something else" }), Conflict);
});

test("an answer is what follows the last tool", () => {
  const text = { type: "text", text: "Yes." };
  const call = { type: "tool_call" };
  const said = (/** @type {any[]} */ ...parts) => ({ role: "assistant", parts });
  const result = { role: "tool", parts: [{ type: "tool_result" }] };
  assert.equal(answerIn([]), undefined);
  assert.equal(answerIn([said(text, { type: "server_tool_use" })]), undefined);
  assert.equal(answerIn([said(text, call)]), undefined);
  assert.equal(answerIn([said(text, call), result]), undefined);
  assert.equal(answerIn([said(text, call), result, said(text, text)]), "Yes.Yes.");
  assert.equal(answerIn([said({ type: "tool-search" }, text)]), "Yes.");
  assert.equal(answerIn([said({ type: "refusal" })]), "");
  assert.equal(answerIn([{ role: "system", parts: [text] }]), undefined);
});

test("a turn ends if its answer or its question was erased", async () => {
  const chat = newChat();
  const first = await chat.turn(QUESTION);
  await first.leave(); // The next try need not wait for this claim.
  await first.append(ANSWER);
  await chat.eraseMessage(2);
  const again = await chat.turn(QUESTION);
  await assert.rejects(again.step("openai", ANSWER), /regenerate/);

  await chat.eraseMessage(1);
  await assert.rejects(chat.turn(QUESTION, { regenerate: "again" }), /question was erased/);
});

test("a slow model does not undo an edit, and a stop aborts a silent one", async () => {
  const chat = newChat();
  const slow = await chat.turn({ id: "q1", role: "user", content: "Oslo?" });
  const window = await chat.window("openai");
  const edited = await chat.turn({ id: "q2", role: "user", content: "Rome?" }, { replaces: "q1" });
  slow.write("Cold", { window });
  await slow.finish().catch((error) => slow.fail(error));
  assert.deepEqual([slow.ending, (await chat.page()).seqs], ["stopped", [2]]);

  const aborted = new Promise((done) => edited.signal.addEventListener("abort", done));
  await Promise.all([chat.stop(), aborted]);
  await edited.fail(edited.signal.reason);
  assert.equal((await chat.page()).messages[1].metadata.ending, "stopped");
});
