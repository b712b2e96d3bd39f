// A thread of assistant-ui, whose route stores the messages.

import { render, until } from "./browser.mjs";
import assert from "node:assert/strict";
import { test } from "node:test";

import { useChat } from "@ai-sdk/react";
import {
  AssistantRuntimeProvider,
  InMemoryThreadListAdapter,
  useAui,
  useRemoteThreadListRuntime,
} from "@assistant-ui/react";
import {
  AssistantChatTransport,
  useAISDKRuntime,
  useChatRuntime,
} from "@assistant-ui/react-ai-sdk";
import { convertToModelMessages, streamText } from "ai";
import { loadTree, respond } from "contextstore-client/ai-sdk";
import { threadHistory } from "contextstore-client/assistant-ui";
import { createElement, useMemo } from "react";

import { mockModel, scripted } from "./models.mjs";
import { seededChoice, network, newChat, QUESTION, seeds, store } from "./support.mjs";

/** What the route does with a request. */
let route = /** @type {(body: any) => Promise<Response>} */ (() => assert.fail());
const transport = new AssistantChatTransport({
  fetch: (_url, init) => route(JSON.parse(`${init?.body}`)),
});

/** @param {any} model */
const buildRoute =
  (model, from = store) =>
  (/** @type {any} */ body) =>
    respond(from.context(body.id), body, (window) => streamText({ model, ...window }), {
      branches: true,
    });
const threads = Object.assign(new InMemoryThreadListAdapter(), {
  unstable_useAdapters() {
    const aui = useAui();
    return useMemo(() => {
      const chat = () => store.context(aui.threadListItem.getState().remoteId ?? "");
      return { history: threadHistory(() => loadTree(chat())) };
    }, [aui]);
  },
});

/** @param {string} [threadId] */
function open(threadId) {
  return render(
    () =>
      useRemoteThreadListRuntime({
        runtimeHook: () => useChatRuntime({ transport }),
        adapter: threads,
        threadId,
      }),
    (runtime) => createElement(AssistantRuntimeProvider, { runtime, children: null }),
  );
}

/** @param {ReturnType<typeof open>} page */
const isIdle = (page) => {
  const { isLoading, isRunning } = page.current?.thread.getState() ?? { isLoading: true };
  return !isLoading && !isRunning;
};

/** @param {ReturnType<typeof open>} page */
const shownTexts = (page) =>
  page.current.thread.getState().messages.map(({ content }) => {
    const text = content.find(({ type }) => type === "text");
    return text && "text" in text ? text.text : "";
  });

test("a thread has its messages again, and goes on", async () => {
  route = buildRoute(mockModel(["On its way.", "You are welcome."]));
  const first = open();
  await until(() => isIdle(first));
  first.current.thread.append("Where is my order?");
  await until(() => shownTexts(first)[1] === "On its way." && isIdle(first));
  const { remoteId } = first.current.threads.mainItem.getState();
  first.close();

  const second = open(remoteId);
  await until(() => isIdle(second) && shownTexts(second).length === 2);
  second.current.thread.append("Thank you.");
  await until(() => shownTexts(second)[3] === "You are welcome." && isIdle(second));
  const { messages } = await store.context(remoteId ?? "").page({ format: "openai" });
  assert.deepEqual(
    messages.map(({ content }) => content),
    ["Where is my order?", "On its way.", "Thank you.", "You are welcome."],
  );
  second.close();
});

test("a chat of useChat is shown as it is", async () => {
  const chat = newChat();
  await chat.append({ ...QUESTION, id: "m-1" });
  const { messages } = await chat.page({ format: "ai-sdk" });
  const page = render(() => useAISDKRuntime(useChat({ id: chat.id, messages })));
  await until(() => isIdle(page));
  assert.deepEqual(shownTexts(page), [QUESTION.content]);
  page.close();
});

for (const seed of seeds(10)) {
  test(`the model gets the branch that the thread shows (seed ${seed})`, async () => {
    const choose = seededChoice(seed);
    const [model, own] = [scripted(seed, []), scripted(seed, [])];
    const ours = buildRoute(model, network(seed).store);
    let answered = 0;
    route = async (body) => {
      // Without a store, the route gives the model the messages of the page.
      const messages = await convertToModelMessages(body.messages);
      await streamText({ model: own, messages }).consumeStream();
      const text = await (await ours(body)).text();
      answered++;
      return new Response(text);
    };
    let page = open();
    await until(() => isIdle(page));
    for (let number = 0; number < 10; number++) {
      const { thread } = page.current;
      const { messages } = thread.getState();
      const operation = messages.length ? choose(["ask", "ask", "edit", "again", "switch"]) : "ask";
      const index = choose(messages.map((_, at) => at).filter((at) => at % 2 === 0));
      if (operation === "switch") {
        const others = messages.map((_, at) => thread.getMessageByIndex(at));
        const other = others.find((each) => each.getState().branchNumber > 1);
        const { id } = messages.at(-1) ?? {};
        other?.switchToBranch({ position: "previous" });
        await until(() => !other || thread.getState().messages.at(-1)?.id !== id);
      }
      const before = answered;
      if (operation === "again") {
        thread.getMessageByIndex(index + 1).reload();
      } else if (operation === "edit") {
        const { composer } = thread.getMessageByIndex(index);
        composer.beginEdit();
        composer.setText(`Edit ${number}`);
        composer.send();
      } else {
        thread.append("Go on.");
      }
      await until(() => answered > before && isIdle(page) && shownTexts(page).at(-1));
      assert.deepEqual(model.doStreamCalls.at(-1)?.prompt, own.doStreamCalls.at(-1)?.prompt);
    }
    const branches = () =>
      shownTexts(page).map((text, index) => {
        const { branchNumber, branchCount } = page.current.thread
          .getMessageByIndex(index)
          .getState();
        return `${text} (${branchNumber} of ${branchCount})`;
      });
    const shown = branches();
    const { remoteId } = page.current.threads.mainItem.getState();
    page.close();
    page = open(remoteId);
    await until(() => isIdle(page) && shownTexts(page).length);
    assert.deepEqual(branches(), shown);
    page.close();
  });
}
