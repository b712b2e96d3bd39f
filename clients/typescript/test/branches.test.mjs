// Edits and regenerated answers are branches of one chat.

import assert from "node:assert/strict";
import { test } from "node:test";

import { newChat } from "./support.mjs";

const QUESTION = { id: "m1", role: "user", content: "Is it warm in Oslo?" };

test("a turn is regenerated once for each id, and edited", async () => {
  const chat = newChat();
  for (const regenerate of [undefined, "r1", "r1"]) {
    const turn = await chat.turn(QUESTION, { regenerate });
    if (turn.answer === undefined) await turn.append({ role: "assistant", content: "No." });
  }
  assert.deepEqual((await chat.page()).siblings, { 3: [2, 3] });

  await chat.turn({ id: "m2", role: "user", content: "In Rome?" }, { replaces: "m1" });

  assert.deepEqual((await chat.page()).siblings, { 4: [1, 4] });
  assert.deepEqual((await chat.page({ branch: "all" })).seqs, [1, 2, 3, 4, 5]); // with the draft
  assert.deepEqual(await chat.search("oslo"), []);
  const results = await chat.search("oslo", { branch: "all" });
  assert.deepEqual([results.complete, results[0].highlights], [true, [[14, 18]]]);
  assert.deepEqual(await newChat().search("oslo"), []);
});

test("after a switch a stream brings older messages again", async () => {
  const chat = newChat();
  await chat.append([QUESTION, { role: "assistant", content: "No." }]);
  await chat.append({ role: "assistant", content: "Yes." }, { parent: "m1" });
  assert.equal((await chat.switchBranch({ through: 2, ifSeq: 3 })).head_seq, 2);
  /** @type {number[]} */
  const kept = [];

  for await (const { seq } of chat.follow({
    afterSeq: 3,
    onBranch: (e) => kept.push(e.keep_seq),
  })) {
    assert.deepEqual([kept, seq], [[1], 2]);
    break;
  }
});
