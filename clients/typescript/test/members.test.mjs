// @ts-nocheck
// Checked handles, members and senders, against a real node.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";

import { runHistoryTool, Store } from "contextstore-client";
import { follow, load, openChat, respond, resume } from "contextstore-client/ai-sdk";

import { mockModel } from "./models.mjs";
import { askWith, inputSchema, json, question, say, shown, team } from "./people.mjs";
import { newChat, QUESTION, store, take, until } from "./support.mjs";

const NOT_YOURS = { name: "Conflict", code: "not_yours" };
const NOT_FOUND = { name: "NotFound" };
const never = () => assert.fail("The model was called.");
const idsOf = async (user) => (await take(store.list({ user }))).map(({ id }) => id);

test("an owner may be a number or a bigint, and is compared as a text", async () => {
  const user = Date.now();
  const chat = newChat();
  await say(chat, "Mine.", ["Yes."], { owner: user });

  for (const owner of [user + 1, 0, BigInt(user + 1)]) {
    assert.equal((await respond(chat, { message: question("?") }, never, { owner })).status, 404);
    assert.equal(await openChat(store, chat.id, owner, "create"), undefined);
  }
  for (const same of [user, `${user}`, BigInt(user)]) {
    assert.deepEqual(await shown(await openChat(store, chat.id, same, "read")), ["Mine.", "Yes."]);
    assert.deepEqual(await idsOf(same), [chat.id]);
  }
  assert.deepEqual((await store.erase({ metadata: { user } })).ids, [chat.id]);
  assert.match(await say(newChat(), "Zero.", ["Hi."], { owner: 0 }), /Hi/);
});

test("an owner that cannot be compared is refused, and nothing is stored", async () => {
  const chat = newChat();
  for (const owner of [{ id: 1 }, ["a"], true, false, 1.5, NaN, 2 ** 53, Symbol(), () => 1]) {
    await assert.rejects(respond(chat, { message: question("?") }, never, { owner }), TypeError);
    await assert.rejects(openChat(store, chat.id, owner, "create"), TypeError);
    await assert.rejects(chat.addMember(owner), TypeError);
    await assert.rejects(store.listPage({ user: owner }), TypeError);
  }
  for (const user of [undefined, null, ""]) {
    await assert.rejects(take(store.list({ user })), TypeError);
    assert.equal(await openChat(store, chat.id, user, "create"), undefined);
  }
  await assert.rejects(chat.info(), NOT_FOUND);
});

test("a handle that outlives its user's erasure gets nothing of the next user", async () => {
  const [id, user] = [randomUUID(), randomUUID()];
  const early = await openChat(store, id, user, "follow");
  const old = await openChat(store, id, user, "create");
  const fork = await old.append(QUESTION).then(() => old.fork());
  await store.erase({ metadata: { user } });
  await assert.rejects(old.append(QUESTION), NOT_FOUND);

  for (const stale of [old, early, fork]) {
    const next = await openChat(store, stale.id, "next", "create");
    await say(next, "Secret.", ["Kept."]);
    const before = await next.info();
    assert.equal((await respond(stale, { message: question("?") }, never)).status, 404);
    const calls = [
      () => stale.append(QUESTION),
      () => stale.window("openai"),
      () => stale.turn(question("?")),
      () => stale.update({ budget: 999 }),
      () => stale.fork(),
      () => stale.hide(1),
      () => stale.eraseMessage(1),
      () => stale.addMember(user),
      () => stale.ticket(),
      () => stale.previewPolicy({}),
      () => stale.stop(),
    ];
    for (const call of calls) await assert.rejects(call, NOT_FOUND, `${call}`);
    const page = await follow(stale, new Request("http://page?before="));
    const reads = [await load(stale), await stale.page(), await stale.search("secret")];
    reads.push(await take(stale.follow()), await page.text(), await (await resume(stale)).text());
    assert.doesNotMatch(json(reads), /Secret|Kept/);
    await stale.delete({ purge: true });
    assert.deepEqual(await next.info(), before);
  }
});

test("a checked handle takes no other owner", async () => {
  const { ann, users } = await team();
  const response = await respond(ann, { message: question("?") }, never, { owner: users.bob });
  assert.equal(response.status, 404);
});

test("a question during another's answer gets its own turn, with its own tools", async () => {
  const { ann, bob, users } = await team();
  const ran = [];
  let goOn;
  const held = new Promise((done) => (goOn = done));
  const optionsOf = (name, wait) => ({
    name,
    tools: { read: { inputSchema, execute: async () => (ran.push(name), await wait, "Read.") } },
  });
  const [hers, his] = ["For Ann.", "For Bob."].map((at) => mockModel([{ toolName: "read" }, at]));
  const post = (chat, text, model, options) =>
    respond(chat, { message: question(text) }, askWith(model), options);

  const first = await post(ann, "The plan?", hers, optionsOf("Ann", held));
  await until(() => ran.length);
  const second = await post(bob, "The salaries?", his, optionsOf("Bob"));
  goOn();

  assert.match(await first.text(), /Ann\./);
  assert.match(await second.text(), /Bob\./);
  assert.deepEqual(ran, ["Ann", "Bob"]);
  assert.doesNotMatch(json(hers.doStreamCalls), /salaries/);
  const questions = (await load(ann)).filter(({ role }) => role === "user");
  assert.deepEqual(
    questions.map(({ metadata }) => metadata.sent_by),
    [{ name: "Ann" }, { user: users.bob, name: "Bob" }],
  );
});

test("one person's quick questions get one answer, although the instructions change", async () => {
  const { id, users, ann } = await team();
  let goOn;
  const slow = mockModel(["1 2 3 4 5"], new Promise((done) => (goOn = done)));
  const model = mockModel(["Both."]);
  const responses = [await respond(ann, { message: question("Count.") }, askWith(slow))];
  for (const text of ["One.", "Two."]) {
    const instructions = `It is ${performance.now()}.`;
    const bob = await openChat(store, id, users.bob, "write", { instructions });
    responses.push(
      await respond(bob, { message: question(text) }, askWith(model), { name: "Bob" }),
    );
  }
  goOn();

  await Promise.all(responses.map((each) => each.text()));
  assert.equal(model.doStreamCalls.length, 1);
  assert.match(json(model.doStreamCalls[0].prompt), /One\..*Two\./);
});

test("a page's metadata is dropped, and the app's is stored", async () => {
  const { ann, bob, users } = await team();
  const metadata = { author: "ceo", sent_by: { name: "Ann" }, audience: "model" };
  for (const options of [{}, { metadata: { device: "phone" } }]) {
    const message = { ...question("Hi."), metadata };
    await (await respond(bob, { message, metadata }, askWith(mockModel(["Hi."])), options)).text();

    const { stored, ...kept } = (await load(ann)).at(-2).metadata;
    assert.deepEqual(kept, { sent_by: { user: users.bob }, ...options.metadata });
  }
});

test("turn stores a sender's name", async () => {
  const { ann, bob, users } = await team();
  const turn = await bob.turn({ id: "q", ...QUESTION }, { name: "Bob" });
  await turn.append({ role: "assistant", content: "Soon." });
  assert.deepEqual((await load(ann))[0].metadata.sent_by, { user: users.bob, name: "Bob" });
});

test("a member reads and asks, but only the owner changes the chat", async () => {
  const { id, users, ann, bob, staff } = await team();
  await say(staff, "Hello.", ["Hi."], { owner: users.bob });

  assert.deepEqual([(await ann.info()).role, (await bob.info()).role], ["owner", "member"]);
  assert.deepEqual((await ann.info()).members, [users.bob]);
  assert.deepEqual([await idsOf(users.ann), await idsOf(users.bob)], [[id], [id]]);
  await assert.rejects(bob.delete(), NOT_YOURS);
  await assert.rejects(bob.addMember("eve"), NOT_YOURS);
  await assert.rejects(bob.update({ metadata: { user: users.bob } }), NOT_YOURS);

  await ann.removeMember(users.bob);
  assert.deepEqual([await idsOf(users.bob), await load(bob)], [[], []]);
  assert.equal(await openChat(store, id, users.bob, "follow"), undefined);
  assert.equal((await respond(bob, { message: question("?") }, never)).status, 404);
  assert.deepEqual(await shown(ann), ["Hello.", "Hi."]);
});

test("only a question's sender decides, edits or regenerates it", async () => {
  const { ann, bob } = await team();
  let payments = 0;
  const tools = { pay: { inputSchema, needsApproval: true, execute: async () => ++payments } };
  await say(bob, "Pay.", [{ toolName: "pay" }], { tools });
  const [asked, answer] = await load(bob);
  const call = answer.parts.find(({ approval }) => approval);
  Object.assign(call, { state: "approval-responded" }).approval.approved = true;

  const requests = [
    { message: answer },
    { message: question("Pay more.", asked.id), messageId: asked.id },
    { message: asked, trigger: "regenerate-message", messageId: answer.id },
  ];
  for (const each of requests) {
    assert.equal((await respond(ann, each, never, { tools })).status, 409, json(each));
  }
  await assert.rejects(ann.turn({ callId: call.toolCallId, approved: true }), NOT_YOURS);
  assert.equal(payments, 0);

  await (await respond(bob, requests[0], askWith(mockModel(["Paid."])), { tools })).text();
  assert.deepEqual(await shown(ann), ["Pay.", "pay: 1", "Paid."]);
});

test("a chat with members neither reads nor feeds a profile or other chats", async () => {
  const settings = { policy: { recall: { scope: "user", when: "always" } } };
  const { users, ann, bob } = await team(store, settings);
  const own = await openChat(store, randomUUID(), users.ann, "create", settings);
  await own.append({ role: "user", content: "My kayak is purple." });
  await store.remember({ user: users.ann }, "Has asthma.");
  await bob.append({ role: "user", content: "My kayak is orange." });

  const reads = (chat) =>
    Promise.all([
      chat.step("openai", { role: "user", content: "What colour is my kayak?" }),
      runHistoryTool(chat, "search_history", { query: "kayak" }),
    ]);
  for (const chat of [ann, bob]) {
    assert.doesNotMatch(json(await reads(chat)), /purple|asthma/);
    assert.match(await runHistoryTool(chat, "remember", { text: "Is rich." }), /history: error/);
  }
  assert.doesNotMatch(json(await reads(own)), /orange/);
  assert.equal((await store.profile({ user: users.ann })).length, 1);
});

test("erasing a member removes their messages from the owner's chat", async () => {
  const { id, users, ann, bob } = await team();
  await say(ann, "Mine.", ["Hers."]);
  await say(bob, "My allergy.", ["His."]);

  const receipt = await store.erase({ metadata: { user: users.bob } });

  assert.deepEqual([receipt.ids, receipt.shared], [[], [id]]);
  assert.deepEqual(await shown(ann), ["Mine.", "Hers."]);
});

for (const isRemoved of [false, true]) {
  const outcome = isRemoved ? "is declined after the member's removal" : "has the member's handle";
  test(`a takeover ${outcome}`, async (context) => {
    const app = randomUUID();
    const [old, next] = [new Store({ app }), new Store({ app })];
    context.after(() => next.close());
    const { users, bob, staff } = await team(old);
    const tools = { pay: { inputSchema, execute: async () => (old.close(), "Paid.") } };
    await say(bob, "Pay.", [{ toolName: "pay" }], { tools, name: "Bob" });
    // Unlike `removeMember`, this stops no turn.
    if (isRemoved) await staff.update({ metadata: { [`~member:${users.bob}`]: false } });

    const seen = [];
    const resume = async (each) => {
      seen.push(each.user, (await each.chat.info()).role);
      await respond(each.chat, each, askWith(mockModel(["Done."])), { tools });
    };
    await until(() => next.takeOver(resume));

    assert.deepEqual(seen, isRemoved ? [] : [users.bob, "member"]);
    assert.equal((await staff.info()).turn.state, isRemoved ? "abandoned" : "completed");
  });
}

test("only the page of the question's sender gets the call of a tool in the browser", async () => {
  const id = randomUUID();
  const chat = await openChat(store, id, "ann", "create");
  await chat.addMember("bob");
  await chat.update({ metadata: { visibility: "public" } });
  const ask = askWith(mockModel([{ toolName: "place" }]));
  const options = { tools: { place: { inputSchema } } };
  const bobs = await openChat(store, id, "bob", "write");
  await (await respond(bobs, { message: question("Where am I?") }, ask, options)).text();

  const getsCall = async (user) => {
    const chunks = await (await resume(await openChat(store, id, user, "read"))).text();
    return chunks.includes("tool-input-available");
  };

  assert.deepEqual(await Promise.all(["bob", "ann", "eve"].map(getsCall)), [true, false, false]);
});

test("the live route tells a page whom it serves, and whether the chat exists", async () => {
  const id = randomUUID();
  const check = async () => {
    const chat = await openChat(store, id, "Zoë", "follow");
    const { headers } = await follow(chat, new Request("http://page/live?check"));
    return [headers.get("Chat-User"), headers.get("Chat-Exists")];
  };
  assert.deepEqual(await check(), ["Zo%C3%AB", "false"]);
  await openChat(store, id, "Zoë", "create");
  assert.deepEqual(await check(), ["Zo%C3%AB", "true"]);
});

test("a member finds a joined chat, leaves it, and is erased within an organisation", async () => {
  const [owner, user, org] = [randomUUID(), randomUUID(), randomUUID()];
  const chat = await openChat(store, randomUUID(), owner, "create", { metadata: { org } });
  await chat.addMember(user, ...Array.from({ length: 999 }, () => randomUUID()));
  const joined = await openChat(store, chat.id, user, "create");
  await say(joined, "Swordfish.", ["Noted."]);
  const found = async () => (await store.search("swordfish", { user })).map((at) => at.context_id);
  assert.deepEqual(await found(), [chat.id]);
  await assert.rejects(store.search("swordfish", { user: undefined }), TypeError);

  await assert.rejects(joined.removeMember(owner), NOT_YOURS);
  await joined.removeMember(user);
  assert.deepEqual([await found(), await idsOf(user)], [[], []]);

  assert.deepEqual((await store.erase({ metadata: { user, org: "another" } })).shared, []);
  await chat.delete();
  assert.deepEqual((await store.erase({ metadata: { user, org } })).shared, [chat.id]);
  await chat.restore();
  assert.doesNotMatch(JSON.stringify([await shown(chat), await chat.info()]), /Swordfish/);
});
