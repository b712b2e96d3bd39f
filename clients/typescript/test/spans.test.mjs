// @ts-nocheck
// An answer of `respond` is one span, as OpenTelemetry's own SDK records it.

import assert from "node:assert/strict";
import { once } from "node:events";
import { beforeEach, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { OpenTelemetry } from "@ai-sdk/otel";
import { context, propagation, SpanKind, SpanStatusCode, trace } from "@opentelemetry/api";
import { AsyncLocalStorageContextManager } from "@opentelemetry/context-async-hooks";
import {
  InMemorySpanExporter,
  SimpleSpanProcessor,
  TracerProvider,
} from "@opentelemetry/sdk-trace";
import { APICallError, isStepCount, registerTelemetry, streamText, tool } from "ai";
import { MockLanguageModelV4 } from "ai/test";
import { AnswerError, Store } from "contextstore-client";
import { respond } from "contextstore-client/ai-sdk";
import { z } from "zod";

import { mockModel } from "./models.mjs";
import { newChat } from "./support.mjs";

const ENDING = "contextstore.answer.ending";
const { ERROR, UNSET } = SpanStatusCode;
const CALL = { toolName: "track" };

const exporter = new InMemorySpanExporter();
const spanProcessors = [new SimpleSpanProcessor({ exporter })];
trace.setGlobalTracerProvider(new TracerProvider({ spanProcessors }));
context.setGlobalContextManager(new AsyncLocalStorageContextManager().enable());
registerTelemetry(new OpenTelemetry());
beforeEach(() => exporter.reset());

const tracer = trace.getTracer("app");
const inSpan = (name, work) =>
  tracer.startActiveSpan(name, (span) => work().finally(() => span.end()));
const spans = () => exporter.getFinishedSpans();
const named = (name) => spans().filter((each) => each.name === name);
const parentOf = (span) =>
  spans().find((each) => each.spanContext().spanId === span.parentSpanContext?.spanId);
const ancestorsOf = (span) => (span ? [span, ...ancestorsOf(parentOf(span))] : []);
const endings = () =>
  named("invoke_agent").map(({ attributes, status }) => [
    attributes[ENDING],
    attributes["error.type"],
    status.code,
  ]);

/** A store whose requests are spans, with their baggage. */
const tracedStore = (options) =>
  new Store({
    ...options,
    fetch(url, init) {
      const attributes = { user: propagation.getActiveBaggage()?.getEntry("user")?.value };
      tracer.startSpan(new URL(url).pathname.split("/").pop(), { attributes }).end();
      return fetch(url, init);
    },
  });

const toolsWith = (execute, options) => ({
  track: tool({ inputSchema: z.object({}), execute, ...options }),
});
const using = (model) => (window) =>
  streamText({ model, stopWhen: isStepCount(5), onError() {}, ...window });

/** Post a question, close the page at once, and wait as a serverless host does. */
async function post(chat, ask, options, id = "q") {
  const message = { id, role: "user", parts: [{ type: "text", text: "A secret question." }] };
  let stored;
  const waitUntil = (promise) => (stored = promise);
  const route = () => respond(chat, { message }, ask, { ...options, waitUntil });
  await (await inSpan("request", route)).body.cancel();
  await stored;
}

async function until(isMet) {
  const deadline = AbortSignal.timeout(30_000);
  while (!isMet()) await sleep(10, undefined, { signal: deadline });
}

test("an answer is one span between its request and the SDK's spans", async () => {
  const chat = tracedStore({ prefix: "acme:" }).context(newChat().id, { model: "gpt-5.2" });
  const tools = toolsWith(() => inSpan("query", async () => "A secret."));
  const ask = using(mockModel([CALL, "A secret answer."]));

  await post(chat, ask, { tools });
  await post(chat, ask, { tools });

  const [answer, ...others] = named("invoke_agent");
  assert.equal(others.length, 0);
  assert.equal(parentOf(answer), named("request")[0]);
  assert.deepEqual(answer.attributes, {
    "gen_ai.operation.name": "invoke_agent",
    "gen_ai.conversation.id": `acme:${chat.id}`,
    "gen_ai.request.model": "gpt-5.2",
    [ENDING]: "completed",
  });
  assert.deepEqual([answer.kind, answer.status.code], [SpanKind.INTERNAL, UNSET]);
  for (const name of ["chat mock-model-id", "execute_tool track", "query", "messages"]) {
    assert.ok(named(name).length, name);
    for (const each of named(name)) assert.ok(ancestorsOf(each).includes(answer), name);
  }
});

test("a question that has waited stays in the trace of its own request", async () => {
  const chat = tracedStore().context(newChat().id);
  const bothAsked = until(() => named("request").length === 2);

  const first = post(chat, using(mockModel(["The first one."], bothAsked)));
  await until(() => named("request").length);
  await Promise.all([first, post(chat, using(mockModel(["Two."])), {}, "second")]);

  const parents = named("invoke_agent").map((each) => named("request").indexOf(parentOf(each)));
  assert.deepEqual(parents.sort(), [0, 1]);
});

test("a failure has its type and not its text", async (t) => {
  t.mock.method(console, "error", () => {});
  const throwing = (error) => () => {
    throw error;
  };
  const refusal = new APICallError({ message: "A secret key.", statusCode: 401 });

  await post(newChat(), using(new MockLanguageModelV4({ doStream: throwing(refusal) })));
  await post(newChat(), throwing(new AnswerError("A secret.")));
  await assert.rejects(post(newChat(), throwing(new RangeError("A secret."))));
  const tools = toolsWith((_, { abortSignal }) => once(abortSignal, "abort"));
  await post(newChat(), using(mockModel([CALL])), { tools, answerMs: 500 });

  const types = ["AI_APICallError", "AnswerError", "RangeError", "TimeoutError"];
  assert.deepEqual(
    endings(),
    types.map((type) => ["failed", type, ERROR]),
  );
  for (const { attributes, status, events } of named("invoke_agent"))
    assert.doesNotMatch(JSON.stringify([attributes, status, events]), /secret/);
});

test("a pause, a stop, a shutdown and a handover are no errors", async () => {
  const answer = (chat, ...tool) =>
    post(chat, using(mockModel([CALL, "Done."])), { tools: toolsWith(...tool) });
  const chat = newChat();

  await answer(newChat(), () => "", { needsApproval: true });
  await answer(chat, () => chat.stop());
  for (const options of [{ shutdownMs: 0 }, { app: chat.id }]) {
    const store = new Store(options);
    await answer(store.context(newChat().id), async (_, { abortSignal }) => {
      store.close();
      if (!options.app) await once(abortSignal, "abort");
    });
  }

  assert.deepEqual(
    endings(),
    ["paused", "stopped", "abandoned", "abandoned"].map((each) => [each, undefined, UNSET]),
  );
});

test("heartbeats and claims belong to no request's trace", async () => {
  const { id } = newChat();
  const store = tracedStore({ app: id });
  const tools = toolsWith(() => until(() => named("live").length));
  const baggage = propagation.createBaggage({ user: { value: "ann" } });

  await context.with(propagation.setBaggage(context.active(), baggage), async () => {
    await inSpan("request", async () => store.keepTakingOver(() => {}));
    await post(store.context(id), using(mockModel([CALL, "Done."])), { tools });
  });
  await store.close();

  for (const name of ["live", "takeovers"]) {
    const [first] = named(name);
    assert.deepEqual([first.parentSpanContext, first.attributes.user], [undefined, undefined]);
  }
});
