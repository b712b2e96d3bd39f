// A turn is asked once and answered once, however often it is tried.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Conflict, Store, TurnTaken } from "contextstore-client";
import { newChat, store, take, until } from "./support.mjs";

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
      const { messages } = await turn.window("openai");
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

test("a question waits for the running turn, whose model does not see it", async () => {
  const chat = newChat();
  const first = await chat.turn(QUESTION);
  const waiting = chat.turn({ ...QUESTION, id: "m2" }, { format: "openai" });
  await take(chat.follow(), 3);
  assert.equal((await first.window("openai")).messages.length, 1);
  await first.append(ANSWER);
  const second = await waiting;
  assert.equal((await second.window("openai")).messages.length, 3);
  await second.append({ ...ANSWER, content: "Yes." });

  const [again, byId] = [await chat.turn(QUESTION), await chat.turn("m2")];
  assert.deepEqual([again.answer, again.messages.length, byId.answer], ["No.", 1, "Yes."]);
});

test("a turn whose worker failed goes on at once", async () => {
  const chat = newChat();
  const first = await chat.turn(QUESTION);
  await first.append(CALL);
  const [{ id: callId }] = first.calls;
  await first.pause();
  await assert.rejects((await chat.turn(QUESTION)).window("openai"), /with a decision/);
  const second = await chat.turn({ callId, approved: true });
  await second.append(RESULT);
  await second.leave(); // The next does not wait for `answerMs`, which is ten minutes.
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

test("a turn whose worker hangs is given up, and can be retried", async () => {
  const chat = newChat();
  const dead = await chat.turn(QUESTION, { answerMs: 500 });
  await dead.append(CALL);
  await until(async () => (await chat.info()).turn?.state === "abandoned");

  const second = await chat.turn(QUESTION);
  assert.deepEqual([second.answer, second.calls], [undefined, []]);
  await assert.rejects(dead.append(RESULT), TurnTaken);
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

test("a turn ends if its answer or its question was erased", async () => {
  const chat = newChat();
  await (await chat.turn(QUESTION)).append(ANSWER);
  await chat.eraseMessage(2);
  const again = await chat.turn(QUESTION);
  assert.deepEqual([again.ending, again.answer], ["stopped", ""]);

  await chat.eraseMessage(1);
  await assert.rejects(chat.turn(QUESTION, { regenerate: "again" }), /question was erased/);
});

test("the chat, its stream and the list of chats have the state of the newest turn", async () => {
  const chat = newChat();
  const turn = await chat.turn(QUESTION);
  const [end, states] = [new AbortController(), /** @type {string[]} */ ([])];
  const onTurn = (/** @type {{ state: string }} */ { state }) => {
    if (states.push(state) === 1) turn.fail(new Error("down")).catch(() => {});
    else end.abort();
  };
  await take(chat.follow({ signal: end.signal, onTurn }));

  assert.deepEqual([states, (await chat.info()).turn?.id], [["running", "failed"], "m1"]);
  const listed = (/** @type {any} */ turn) => take(store.list({ prefix: chat.id, turn }));
  assert.equal((await listed(["failed", "abandoned"])).length, 1);
  assert.deepEqual(await listed("running"), []);
});

test("a slow model does not undo an edit, and a stop aborts a silent one", async () => {
  const chat = newChat();
  const slow = await chat.turn({ id: "q1", role: "user", content: "Oslo?" });
  const edited = await chat.turn({ id: "q2", role: "user", content: "Rome?" }, { replaces: "q1" });
  slow.write("Cold");
  await slow.finish().catch((error) => slow.fail(error));
  assert.deepEqual([slow.ending, (await chat.page()).seqs], ["stopped", [3, 4]]);

  const aborted = new Promise((done) => edited.signal.addEventListener("abort", done));
  await Promise.all([chat.stop({ turn: "q2" }), aborted]);
  await edited.fail(edited.signal.reason);
  assert.equal((await chat.page()).messages[1].metadata.ending, "stopped");
});
