// The calls against a real node.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { createRequire } from "node:module";
import { test } from "node:test";

import { generateText, jsonSchema, tool } from "ai";
import { MockLanguageModelV4 } from "ai/test";
import { z } from "zod";

import * as client from "contextstore-client";
import { parseError } from "../dist/esm/errors.js";
import { ANSWER, newChat, QUESTION, store, take } from "./support.mjs";

test("a context begins with its first message", async () => {
  const chat = newChat();
  assert.deepEqual((await chat.page()).messages, []);
  assert.deepEqual(await take(chat.history()), []);
  await assert.rejects(chat.window("openai"), client.NotFound);

  assert.equal((await chat.append(QUESTION)).seq, 1);
  const both = await chat.append([ANSWER, QUESTION]);

  assert.deepEqual([both.first_seq, both.seq, both.version], [2, 3, 2]);
  assert.deepEqual(
    (await take(chat.history())).map((message) => message.seq),
    [1, 2, 3],
  );
  assert.equal((await chat.info()).last_seq, 3);
});

test("instructions and tools of the AI SDK reach a model through the window", async () => {
  const tools = {
    track: tool({ description: "Find it.", inputSchema: z.object({ order: z.string() }) }),
    ping: tool({ inputSchema: jsonSchema({ type: "object" }), execute: async () => "pong" }),
  };
  const chat = store.context(newChat().id, { instructions: "Be brief.", tools });
  await chat.append(QUESTION);
  const { request } = await chat.window("openai-responses");
  assert.equal(request.instructions, "Be brief.");
  assert.deepEqual(request.tools?.[0].parameters.required, ["order"]);
  assert.deepEqual(Object.keys((await chat.window("gemini")).request), ["contents", "config"]);

  const model = new MockLanguageModelV4();
  await assert.rejects(generateText({ model, ...(await chat.window("ai-sdk-model")).request }));
  /** @type {any} */
  const sent = model.doGenerateCalls[0];
  assert.equal(sent.prompt[0].content, "Be brief.");
  assert.deepEqual(sent.tools[0].inputSchema.required, ["order"]);
  assert.equal(sent.tools[1].name, "ping");

  await chat.update({ tools: null });
  assert.deepEqual(Object.keys((await chat.window("openai")).request), ["messages"]);
});

test("a window has the arguments of the SDK's call", async () => {
  const chat = newChat();
  await chat.append([{ role: "system", content: "Be brief." }, QUESTION]);
  const openai = await chat.window("openai");
  const messages = [{ role: "system", content: "Be brief." }, QUESTION];
  assert.deepEqual(openai.request, { messages });
  assert.deepEqual(
    [openai.version, openai.ends_with, openai.over_budget, openai.messages.length],
    [1, "user", false, 2],
  );
  const gemini = await chat.window("gemini");
  assert.equal(gemini.request.config.systemInstruction.parts[0].text, "Be brief.");
  /** @type {[client.Format, string[]][]} */
  const names = [
    ["openai-responses", ["input"]],
    ["anthropic", ["system", "messages"]],
    ["gemini", ["contents", "config"]],
    ["bedrock", ["system", "messages"]],
    ["ai-sdk", ["messages"]],
    ["ai-sdk-model", ["messages", "allowSystemInMessages"]],
    ["langchain", ["messages"]],
    ["parts", ["messages"]],
  ];
  for (const [format, expected] of names) {
    const window = await chat.window(format);
    assert.deepEqual(Object.keys(window.request), expected, format);
    assert.equal(
      window.messages.length,
      format in { gemini: 1, anthropic: 1, bedrock: 1 } ? 1 : 2,
      format,
    );
  }
});

test("the AWS SDK gives and gets bytes", async () => {
  const chat = newChat();
  const bytes = Uint8Array.from([137, 80, 78, 71, 13, 10, 26, 10, 255, 254]);
  const photo = { image: { format: "png", source: { bytes } } };
  const asked = { role: "user", content: [{ text: "What is it?" }, photo] };
  const call = { toolUse: { toolUseId: "a", name: "send", input: { bytes: "AAAA" } } };
  const message = { role: "assistant", content: [call] };
  await chat.append([asked, { output: { message }, stopReason: "tool_use" }]);
  const { request } = await chat.window("bedrock");
  assert.deepEqual(request, { system: [], messages: [asked, message] });
  assert.deepEqual((await chat.page({ format: "bedrock" })).messages, [asked, message]);
});

test("settings are sent when they differ", async () => {
  const first = newChat({ budget: 3_000, trigger: 0.7, metadata: { user: "42" } });
  await first.append(QUESTION);
  await first.update({ metadata: { topic: "orders" } });

  const settings = { budget: 5_000, metadata: { topic: "new", app: "shop" } };
  const changed = new client.Store().context(first.id, settings);
  assert.equal((await changed.window("openai")).token_budget, 5_000);
  const { metadata, trigger_ratio } = await changed.info();
  assert.deepEqual(metadata, { user: "42", topic: "orders", app: "shop" });
  assert.equal(trigger_ratio, 0.7);

  await first.delete({ purge: true });
  await first.append(QUESTION);
  const again = await first.info();
  assert.deepEqual([again.token_budget, again.last_seq], [3_000, 1]);
});

test("a deletion closes the chat's public forks, unless it keeps them", async () => {
  const chat = new client.Store().context(crypto.randomUUID(), { metadata: { user: "42" } });
  await chat.append(QUESTION);
  const link = await chat.fork({ id: `link-${chat.id}`, metadata: { visibility: "public" } });
  const visibility = async () => (await link.info()).metadata.visibility;

  await chat.delete({ keepForks: true });
  assert.equal(await visibility(), "public");
  await chat.delete();
  assert.equal(await visibility(), "private");
  await chat.restore();
  await new client.Store().erase({ prefix: chat.id, keepForks: true });
  assert.equal(await visibility(), "public");
});

test("a fork with the id of a purged context gets its settings again", async () => {
  const [chat, source] = [newChat({ budget: 3_000 }), newChat()];
  await Promise.all([chat.append(QUESTION), source.append(QUESTION)]);
  await new client.Store().context(chat.id).delete({ purge: true });

  await source.fork({ id: chat.id });
  await chat.append({ role: "user", content: "And now?" });

  assert.equal((await chat.info()).token_budget, 3_000);
});

test("a context that an update creates again gets its settings again", async () => {
  const chat = newChat({ budget: 3_000 });
  await chat.append([QUESTION, ANSWER]);
  await new client.Store().context(chat.id).delete({ purge: true });

  await chat.update();

  assert.equal((await chat.window("openai")).token_budget, 3_000);
});

test("the model decides the budget, and corrects the counts", async () => {
  const chat = newChat({ model: "claude-opus-4-5" });
  await chat.append(QUESTION);
  const window = await chat.window("anthropic");
  assert(window.token_budget > 100_000);
  await chat.reportUsage({ input_tokens: 2 * window.used_tokens }, window);
  await chat.append(ANSWER);
  const before = await chat.window("anthropic", { atVersion: window.version });
  assert.deepEqual(before.messages, window.messages);
  const { explanation } = await chat.window("anthropic", { explain: true });
  assert.deepEqual(explanation, [{ from_seq: 1, to_seq: 2, state: "here" }]);
});

test("settings do not restore a deleted context", async () => {
  const chat = newChat({ budget: 3_000 });
  await chat.append(QUESTION);
  await chat.delete();
  const later = new client.Store().context(chat.id, { budget: 4_000 });
  await assert.rejects(later.append(QUESTION), client.Deleted);
  await chat.restore();
  assert.equal((await chat.append(QUESTION)).seq, 2);
});

test("history pages in both directions", async () => {
  const chat = newChat();
  await chat.append(
    Array.from({ length: 999 }, (_, number) => ({ role: "user", content: `${number}` })),
  );
  await chat.append(ANSWER);
  const seqs = (await take(chat.history())).map((message) => message.seq);
  assert.deepEqual(
    seqs,
    Array.from({ length: 1_000 }, (_, index) => index + 1),
  );
  const back = await take(chat.history({ newestFirst: true }));
  assert.deepEqual(
    back.map((message) => message.seq),
    seqs.toReversed(),
  );

  const newest = await chat.page({ limit: 10 });
  const older = await chat.page({ beforeSeq: newest.previous ?? 0, limit: 10 });
  const shown = [...older.messages, ...newest.messages].map((message) => message.seq);
  assert.deepEqual(shown, seqs.slice(-20));
  assert.deepEqual([newest.next, older.next], [null, 990]);
});

test("a fork begins with the history and goes its own way", async () => {
  const chat = newChat();
  await chat.append([QUESTION, ANSWER]);
  const fork = await chat.fork({ seq: 1 });
  assert.equal((await fork.append({ role: "assistant", content: "Another answer." })).seq, 2);
  assert.equal((await fork.page()).messages.length, 2);
  assert.doesNotMatch(JSON.stringify((await chat.page()).messages), /Another answer/);
});

test("a policy is tried before it is used", async () => {
  const chat = newChat();
  await chat.append([QUESTION, ANSWER, QUESTION, ANSWER]);
  /** @type {client.Policy} */
  const policy = { strategy: "last_n", config: { limit: 2 } };
  const { before, after } = await chat.previewPolicy({ policy });
  assert.deepEqual([before.leaves, before.rewrites, before.stable_share > 0], [[], 0, true]);
  assert(after.leaves.length && after.rewrites && after.used_tokens < before.used_tokens);
  assert.equal((await chat.info()).policy.config?.limit, undefined);
});

test("a summary replaces a range, and a pin stays", async () => {
  const chat = newChat();
  await chat.append([QUESTION, ANSWER, QUESTION, ANSWER]);
  await chat.pin(2);
  const summary = { role: "user", content: "Asked twice." };
  const { version } = await chat.compact(summary, { covers: [3, 4] });
  const window = await chat.window("openai", { ifVersion: version });
  assert.match(JSON.stringify(window.messages), /Asked twice/);
  await assert.rejects(chat.compact(summary, { ifVersion: 1 }), { name: "Conflict", version });
  assert.equal((await chat.unpin(2)).version, version + 1);
});

test("an erased message leaves pages and windows, and a stream reports it", async () => {
  const chat = newChat();
  await chat.append([{ ...QUESTION, id: "q/1" }, ANSWER]);
  await chat.window("openai");
  assert.equal((await chat.eraseMessage("q/1")).seq, 1);
  assert.deepEqual((await chat.window("openai")).messages, [ANSWER]);
  assert.deepEqual((await chat.page()).erased, [1]);
  assert.deepEqual((await chat.page({ format: "openai" })).erased, [1]);
  /** @type {number[]} */
  const erased = [];
  for await (const _ of chat.follow({ afterSeq: 1, onErased: (seq) => erased.push(seq) })) break;
  assert.deepEqual(erased, [1]);
  await assert.rejects(chat.eraseMessage(3), { name: "NotFound" });
});

test("contexts are listed by prefix and metadata", async () => {
  const prefix = `list-${Date.now()}-`;
  for (const number of [0, 1, 2]) {
    const metadata = { even: number % 2 === 0 };
    await store.context(`${prefix}${number}`, { metadata }).append(QUESTION);
  }
  /** @param {Parameters<typeof store.list>[0]} options */
  const listed = async (options) =>
    (await take(store.list({ prefix, ...options }))).map((each) => each.id.slice(prefix.length));
  assert.deepEqual(await listed({}), ["0", "1", "2"]);
  assert.deepEqual(await listed({ metadata: { even: true } }), ["0", "2"]);
  assert.deepEqual(await listed({ newestFirst: true }), ["2", "1", "0"]);
  assert.deepEqual(await listed({ newestFirst: true, limit: 1 }), ["2", "1", "0"]);
  const page = await store.listPage({ prefix, limit: 2 });
  const rest = await store.listPage({ prefix, cursor: page.next_cursor });
  assert.deepEqual([rest.contexts.map(({ id }) => id), rest.next_cursor], [[`${prefix}2`], null]);
});

test("the erasure of a message lists the forks that keep it", async () => {
  const tenant = new client.Store({ prefix: `acme-${Date.now()}:` });
  await tenant.context("source").append(QUESTION);
  const { id } = await tenant.context("source").fork();
  assert.deepEqual((await tenant.context("source").eraseMessage(1)).forks, [id]);
});

test("any id is one context", async () => {
  for (const id of ["a..b", "a:b", "~x@y"]) {
    const context = store.context(id);
    await context.append(QUESTION);
    assert.equal((await context.info()).id, id);
  }
});

test("errors say what is wrong", async () => {
  const chat = newChat();
  await assert.rejects(chat.append({ role: "user", content: [{ type: "tool_call" }] }), (error) => {
    assert(error instanceof client.InvalidRequest);
    assert.equal(error.details.field, "message.content[0].type");
    return true;
  });
  const long = { role: "user", content: "x".repeat(2 << 20) };
  await assert.rejects(chat.append(long), client.TooLarge);
  await chat.append({ ...QUESTION, id: "m1" });
  await assert.rejects(chat.append({ ...ANSWER, id: "m1" }), { name: "Conflict", seq: 1 });
  for (const id of /** @type {any[]} */ (["..", undefined, 42])) {
    assert.throws(() => store.context(id), /id of a context/);
  }
  const options = /** @type {object} */ (ANSWER);
  await assert.rejects(chat.append(QUESTION, options), /Several messages are a list/);
  assert.throws(() => new client.Store({ baseUrl: "localhost:4000" }), /URL of a node/);
  assert.throws(() => new client.Store({ baseUrl: [] }), /URL of a node/);
  assert.throws(() => new client.Store({ baseUrl: "http://n:port" }), /URL of a node/);
  assert.throws(() => new client.Store({ baseUrl: "http://me:secret@n" }), /Give an apiKey/);
  assert.throws(() => new client.Store({ apiKey: "sk…42" }), /API key/);
  await assert.rejects(chat.append(Promise.resolve(QUESTION)), /Await the message/);
  await assert.rejects(chat.append(new Response("a").body ?? {}), /Read the stream/);
});

test("a rejected key says where it comes from", () => {
  const body = '{"error":"unauthenticated","message":"Send a header.","details":{}}';
  const error = parseError(401, body, "");
  assert(error instanceof client.AccessDenied);
  assert.match(error.message, /CONTEXTSTORE_API_KEY/);
});

test("windows of a surprising size cause warnings", async (context) => {
  const warn = context.mock.method(console, "warn", () => {});
  await newChat({ model: "gtp-5" }).step("openai", QUESTION);
  await newChat({ model: "gtp-5" }).step("openai", QUESTION);
  await newChat({ model: "gpt-5" }).step("openai", QUESTION);
  const tight = newChat({ budget: 20 });
  await tight.append({ role: "user", content: "word ".repeat(50) });
  assert((await tight.window("openai")).over_budget);
  const [unknown, template, large, ...others] = warn.mock.calls.map((call) => call.arguments[0]);
  assert.match(unknown, /'gtp-5'.* give the context a budget/);
  assert.match(template, /self-hosted server's own limit/);
  assert.match(large, /has 55 tokens, but a budget of 20 \(newest_unit\)/);
  assert.deepEqual(others, []);
});

test("an alias names its family", async () => {
  const chat = newChat({ model: "chat-prod", modelFamily: "gpt-4o" });
  await chat.append([QUESTION, QUESTION]);

  assert.equal((await chat.window("openai")).token_budget, 111_616);
  const other = await chat.window("openai", { model: "local", modelFamily: "gemma3" });
  assert.equal(other.request.messages.length, 1);
});

test("a wrong URL is an error, and not a missing context or a lost write", async () => {
  const node = `${process.env.CONTEXTSTORE_URL}`;
  const proxy = createServer((request, response) => {
    response.writeHead(301, { Location: `${node}${request.url}` }).end();
  }).listen(0, "127.0.0.1");
  await once(proxy, "listening");
  const { port } = /** @type {import("node:net").AddressInfo} */ (proxy.address());
  for (const baseUrl of [`http://127.0.0.1:${port}`, `${node}/elsewhere`]) {
    const chat = new client.Store({ baseUrl }).context(newChat().id, { budget: 3_000 });
    await assert.rejects(chat.append(QUESTION), client.InvalidRequest);
    await assert.rejects(chat.delete({ purge: true }), client.InvalidRequest);
  }
  proxy.close();
});

test("a stream has the history, and each new message once", async () => {
  const chat = newChat();
  const texts = take(chat.follow({ format: "openai" }), 4); // begins before the first message
  await chat.append([QUESTION, ANSWER]);
  await chat.append(QUESTION);
  const end = new AbortController();
  const later = chat.follow({ afterSeq: -1, signal: end.signal });
  let isOpen = false;
  const next = later.next().finally(() => (isOpen = true));
  while (!isOpen) await chat.append(ANSWER);
  assert.deepEqual(await texts, [QUESTION, ANSWER, QUESTION, ANSWER]);
  assert(((await next).value?.seq ?? 0) > 3);
  end.abort();
  while (!(await later.next()).done);
});

test("a message that grows comes again", async () => {
  const chat = newChat();
  const stream = chat.follow({ format: "ai-sdk" });
  for (const [text, open] of /** @type {const} */ ([
    ["It is", true],
    ["It is on its way.", false],
  ])) {
    const message = { id: "a1", role: "assistant", parts: [{ type: "text", text }], open };
    assert.equal((await chat.append(message)).seq, 1);
    assert.equal((await stream.next()).value.parts[0].text, text);
  }
  await stream.return();
  assert.equal((await chat.page()).messages.length, 1);
});

test("a follower of new messages gets no old one that had grown", async () => {
  const chat = newChat();
  for (const text of ["It is", "It is on its way."]) {
    await chat.append({ id: "a1", role: "assistant", parts: [{ type: "text", text }], open: true });
  }
  let isLost = false;
  const reader = new client.Store({
    async fetch(url, init) {
      if (isLost || !`${url}`.includes("/stream")) return fetch(url, init);
      isLost = true;
      return new Response('event: context\ndata: {"head_seq":1,"open_seqs":[]}\n\n');
    },
  });
  const next = take(reader.context(chat.id).follow({ afterSeq: -1 }), 1);
  while (!isLost) await chat.info();
  await chat.append(QUESTION);
  assert.equal((await next)[0].seq, 2);
});

test("a page follows with a ticket instead of a key", async () => {
  const chat = newChat();
  await chat.append(QUESTION);
  let tickets = 0;
  const page = new client.Store({
    ticket: (id) => {
      tickets++;
      return store.context(id).ticket();
    },
  });
  const [message] = await take(page.context(chat.id).follow(), 1);
  assert.deepEqual([message.seq, tickets], [1, 1]);
});

test("a purge ends a stream", async () => {
  const chat = newChat();
  await chat.append(QUESTION);
  const stream = chat.follow();
  await stream.next();
  await chat.delete({ purge: true });
  assert.equal((await stream.next()).done, true);
});

test("the calls of the original client work", async () => {
  const id = `original-${Date.now()}`;
  const original = client.createClient({ baseUrl: `${process.env.CONTEXTSTORE_URL}/v1` });
  /** @type {client.Policy} */
  const policy = { strategy: "last_n", config: { limit: 400 } };
  const chat = await original.context(id, { budget: 1_000_000, trigger: 0.7, policy });
  const message = { role: "user", parts: [{ type: "text", text: "Hello" }] };
  await chat.append(message, { tokenCount: 12 });
  await chat.append(message, { ifVersion: 1 });
  const { messages, version, used_tokens, needs_compaction, segments } = await chat.context({
    ifVersion: 2,
    budgetTokens: 500_000,
  });
  assert.deepEqual([messages.length, version, needs_compaction], [2, 2, false]);
  assert.equal(messages[0].token_count, 12);
  assert(used_tokens > 12);
  assert.deepEqual(segments, [{ type: "live", from_seq: 1, to_seq: 2 }]);
  assert.equal((await chat.compact([message], { ifVersion: 2 })).version, 3);
  assert.equal((await chat.getTail({ offset: 1, limit: 5 })).messages[0].seq, 1);
  await original.deleteContext(id);
  await assert.rejects(chat.append(message), client.Deleted);
});

test("CommonJS has the same client", async () => {
  const required = createRequire(import.meta.url)("contextstore-client");
  assert.deepEqual(Object.keys(required).toSorted(), Object.keys(client).toSorted());
});
