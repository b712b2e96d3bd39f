// @ts-nocheck
// Which words of an error reach a page, the store and the app's log.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";
import { inspect } from "node:util";

import { APICallError, createUIMessageStream, streamText, toUIMessageStream } from "ai";
import { MockLanguageModelV4 } from "ai/test";
import { AnswerError, ToolError } from "contextstore-client";
import { load, openChat, respond, resume } from "contextstore-client/ai-sdk";

import { mockModel, toStream } from "./models.mjs";
import { askWith, inputSchema, json, question } from "./people.mjs";
import { store, take } from "./support.mjs";

const SECRET = "postgres://app:hunter2@db\n    at hunter2 (hunter2.js:1:1)";
const FRAMEWORK = /^The framework has reported an error/;
const reject = (error) => () => Promise.reject(error);
const failing = (error) => askWith(new MockLanguageModelV4({ doStream: reject(error) }));
/** A framework's stream, which passes the text of an exception on. */
const framework = (execute) => createUIMessageStream({ execute, onError: (each) => each.message });
const failedCall = (errorText) => [
  { type: "start" },
  { type: "tool-input-available", toolCallId: "c", toolName: "look", input: {} },
  { type: "tool-output-error", toolCallId: "c", errorText },
];

/** Answer a question. Returns what pages get, what is stored, and what is logged. */
async function outcomeOf(context, ask, options) {
  const { mock } = context.mock.method(console, "error", () => {});
  const chat = await openChat(store, randomUUID(), "ann", "create");
  const followed = [];
  const following = (async () => {
    for await (const message of chat.follow()) {
      followed.push(message);
      if (message.metadata.ending) break;
    }
  })();
  const post = await respond(chat, { message: question("Well?") }, ask, options).then(
    (response) => response.text(),
    (error) => (console.error(error), ""),
  );
  const reads = [await load(chat), await (await resume(chat)).text(), await chat.page()];
  await following;
  reads.push(followed);
  const stored = await take(store.context(chat.id).history());
  const log = inspect(mock.calls.map((call) => call.arguments));
  return { post, pages: post + json(reads), stored: json(stored), log, ...stored.at(-1).metadata };
}

const apiError = { message: SECRET, url: "", statusCode: 401, isRetryable: false };
const FAILURES = {
  "a framework's exception": [() => framework(reject(new Error(SECRET))), FRAMEWORK],
  "a merged framework's exception": [
    (_, writer) => writer.merge(framework(reject(new Error(SECRET)))),
    FRAMEWORK,
  ],
  "a written error chunk": [
    (_, writer) => (writer.write({ type: "error", errorText: SECRET }), writer.merge(toStream([]))),
    FRAMEWORK,
  ],
  "a stream that breaks": [
    () => new ReadableStream({ pull: reject(new TypeError(SECRET)) }),
    /^TypeError in .*errors\.test\.mjs:\d+/,
  ],
  "an exception of the callback": [
    reject(new RangeError(SECRET, { cause: new TypeError(SECRET) })),
    /^RangeError from TypeError in errors\.test\.mjs:\d+\.$/,
  ],
  "a provider's error": [
    failing(new APICallError(apiError)),
    /^AI_APICallError with the status 401/,
  ],
};

for (const [name, [ask, cause]] of Object.entries(FAILURES)) {
  test(`${name} is logged, and only its cause is stored`, async (context) => {
    const outcome = await outcomeOf(context, ask);

    assert.doesNotMatch(outcome.pages + outcome.stored, /hunter2/);
    assert.doesNotMatch(outcome.pages, /error_cause/);
    assert.match(outcome.log, /hunter2/);
    assert.equal(outcome.ending, "failed");
    assert.match(outcome.error_cause, cause);
  });
}

test("a timeout and a cut stream have their causes", async (context) => {
  const silent = askWith(mockModel(["1 2 3 4 5"], new Promise(() => {})));
  const late = await outcomeOf(context, silent, { answerMs: 300 });
  assert.match(late.post, /taken too long/);
  assert.match(late.error_cause, /no progress for 300 ms/);

  const parts = [
    { type: "text-start", id: "1" },
    { type: "text-delta", id: "1", delta: "Half" },
  ];
  const cutBy = (last) => {
    const doStream = async () => ({ stream: ReadableStream.from(last()) });
    return outcomeOf(context, askWith(new MockLanguageModelV4({ doStream })));
  };
  const lost = await cutBy(function* () {
    yield* parts;
    throw new TypeError("terminated");
  });
  assert.match(lost.error_cause, /^TypeError/);
  const usage = { inputTokens: {}, outputTokens: {} };
  const finish = { type: "finish", finishReason: { unified: "error" }, usage };
  const { error_cause } = await cutBy(() => [...parts, finish]);
  assert.match(error_cause, /provider .* finish reason error/);
});

const FAILED_TOOLS = {
  "a framework": () => toStream(failedCall(SECRET)),
  "a merged stream": (_, writer) => writer.merge(toStream(failedCall(SECRET))),
  streamText: (window) => {
    const tools = { look: { inputSchema, execute: reject(new Error(SECRET)) } };
    return askWith(mockModel([{ toolName: "look" }, "Sorry."]))({ ...window, tools });
  },
};

for (const [name, ask] of Object.entries(FAILED_TOOLS)) {
  test(`the exception of a tool inside ${name} is only logged`, async (context) => {
    const { post, pages, stored, log } = await outcomeOf(context, ask);
    assert.match(post, /The call has failed/);
    assert.doesNotMatch(pages + stored, /hunter2/);
    assert.match(log, /hunter2/);
  });
}

test("the exception of a sub-agent's tool is only logged", async (context) => {
  const execute = (writer) => async () => {
    const tools = { look: { inputSchema, execute: reject(new Error(SECRET)) } };
    const result = streamText({ model: mockModel([{ toolName: "look" }]), prompt: "Go.", tools });
    writer.merge(toUIMessageStream({ stream: result.stream }));
    return result.text;
  };
  const tools = (writer) => ({ research: { inputSchema, execute: execute(writer) } });
  const ask = askWith(mockModel([{ toolName: "research" }, "Sorry."]));

  const { post, pages, stored } = await outcomeOf(context, ask, { tools });

  assert.match(post, /The call has failed/);
  assert.doesNotMatch(pages + stored, /hunter2/);
});

test("the words that the app has marked reach the page", async (context) => {
  const error = new AnswerError("No credit.");
  const onError = () => "No credit.";
  const cases = [
    [reject(error)],
    [failing(error)],
    [() => framework(reject(error))],
    [failing(new Error(SECRET)), { onError }],
    [() => framework(reject(new Error(SECRET))), { onError }],
  ];
  for (const [ask, options] of cases) {
    const outcome = await outcomeOf(context, ask, options);
    assert.match(outcome.post, /"errorText":"No credit\."/);
    assert.equal(outcome.error, "No credit.");
    assert.doesNotMatch(outcome.pages + outcome.stored, /hunter2/);
  }

  const model = mockModel([{ toolName: "look" }, "Sorry."]);
  const tools = { look: { inputSchema, execute: reject(new ToolError("No such order.")) } };
  const own = await outcomeOf(context, askWith(model), { tools });
  const other = await outcomeOf(context, () => toStream(failedCall("No such order.")));
  for (const each of [own.post, own.stored, json(model.doStreamCalls[1].prompt), other.post]) {
    assert.match(each, /No such order/);
  }
});

test("an onError that throws still lets the answer end", async (context) => {
  const onError = () => assert.fail("A bug.");
  const { ending, pages } = await outcomeOf(context, failing(new Error(SECRET)), { onError });
  assert.equal(ending, "failed");
  assert.doesNotMatch(pages, /hunter2|A bug/);
});

test("a failed turn stores its cause without the provider's words", async () => {
  const chat = store.context(randomUUID());
  const turn = await chat.turn(question("Well?"));
  const reading = take(turn.read(toStream([{ error: { message: SECRET } }])));

  await assert.rejects(
    reading.catch((error) => turn.fail(error)),
    /hunter2/,
  );

  const { metadata } = (await chat.page()).messages.at(-1);
  assert.equal(metadata.error_cause, "The model has reported an error");
  assert.doesNotMatch(json(metadata), /hunter2/);
});
