"use client";

/**
 * React hooks that keep a page in step with its chat: after a reload, and in a second tab. They talk
 * to a route of your own, which calls `follow` and `stop` of `contextstore-client/ai-sdk`, or `serve`
 * and `stop` in Python.
 */

import type { ChatStatus, UIMessage } from "ai";
import { useCallback, useEffect, useMemo, useRef, useState } from "react";
import { markOf } from "./forms.js";
import { ENDING, STORED, UNFINISHED } from "./marks.js";
import type { ChatPage } from "./history.js";
import { hasUnsentDecisions, Unsent } from "./unsent.js";
import { type MessagesOptions, useMessages } from "./use-messages.js";

export type { ChatPage } from "./history.js";
export { type MessagesOptions, useMessages } from "./use-messages.js";

/** What `useLiveChat` needs of the result of `useChat`. */
export interface ChatHelpers {
  status: ChatStatus;
  error?: Error;
  messages: any[];
  clearError(): void;
  setMessages(update: (messages: any[]) => any[]): void;
}

/**
 * Keep the messages of `useChat` equal to the stored chat, whichever tab or server writes it.
 *
 *     const chat = useLiveChat(useChat({ id }), `/api/chat/${id}/live`);
 *
 * While the page receives an answer that it has asked for, `useChat` works as usual.
 *
 * @param url - Your route. `GET` calls `follow`, and `DELETE` calls `stop`.
 * @returns The result of `useChat`. Its `status` is also `streaming` for another tab's answer, and
 *   its `stop` ends the answer for all tabs. `hasOlder`, `loadOlder`, `isLoading` and
 *   `isOffline` are new. So is `unsent`, the questions that have not reached the store. They stay
 *   until `regenerate({ messageId })` sends them, or `discard(id)` removes them. `canGoOn` says
 *   that the limit on steps has cut the newest answer, which `regenerate()` then goes on with.
 */
export function useLiveChat<Chat extends ChatHelpers>(
  chat: Chat,
  url: string,
  options: Pick<MessagesOptions, "fetch"> = {},
) {
  const isAsking = chat.status === "submitted" || chat.status === "streaming";
  const live = useMessages(url, { ...options, isPaused: isAsking });
  const { isCurrent } = live;
  const hasFailed = chat.status === "error";
  const questions = useMemo(() => new Unsent(), [url]);
  const [unsent, setUnsent] = useState<Chat["messages"]>([]);
  /** The failed request: the message with which it has left the page, and the turn before it. */
  const failed = useMemo(() => ({ last: chat.messages.at(-1), turn: live.turn }), [chat.error]);

  const synchronize = (stored: UIMessage[] | undefined) => {
    chat.setMessages((shown) => {
      questions.note(shown);
      return stored ? questions.merge(stored, shown, hasFailed) : shown;
    });
    const now = questions.messages;
    setUnsent((old) => (isSameList(old, now) ? old : now));
  };
  useEffect(() => {
    // Without a connection, a failed question is still noted, before a retry takes it off the page.
    if (isCurrent || hasFailed) synchronize(isCurrent ? live.messages : undefined);
    if (isCurrent && hasFailed && hasRecovered(live, failed, questions.messages)) chat.clearError();
  }, [live.messages, live.turn, isCurrent, chat.error]);

  const discard = (id: string) => {
    questions.discard(id);
    chat.setMessages((shown) => shown.filter((each) => each.id !== id || markOf(each, STORED)));
    synchronize(isCurrent ? live.messages : undefined);
  };
  const loadOlder = async () => {
    const older = await live.loadOlder();
    // While the page's own answer streams, nothing else would add them.
    chat.setMessages((shown) => {
      const ids = new Set(shown.map(({ id }) => id));
      return [...older.filter(({ id }) => !ids.has(id)), ...shown];
    });
  };

  // After a cut stream or a handover, only the stored chat can tell how the answer goes on.
  const last = chat.messages.at(-1);
  const isCut = hasFailed && chat.error instanceof TypeError && last?.role === "assistant";
  const mayGoOn = (isCut || (last && markOf(last, UNFINISHED))) && !live.isOffline;
  // The answer has ended well, but the effect above clears the error only after this render.
  const isAboutToClear = isCut && isCurrent && hasRecovered(live, failed, questions.messages);
  const isWritten = isCurrent ? isRunning(live) || isAboutToClear : mayGoOn && !isAsking;
  const status: ChatStatus = isWritten ? "streaming" : chat.status;
  const error = isWritten && isCut ? undefined : chat.error;
  const latest = useRef({ status, options, wantsStop: false });
  Object.assign(latest.current, { status, options });
  // Aborting the request would leave the page with less text than the store. The stream ends itself.
  const stop = useCallback(async () => {
    // Apps also call it when they open another chat, whose answer must go on.
    if (!["submitted", "streaming"].includes(latest.current.status)) return;
    latest.current.wantsStop = latest.current.status === "submitted"; // It may not have begun yet.
    const { ok, status } = await (latest.current.options.fetch ?? fetch)(url, { method: "DELETE" });
    if (!ok && !latest.current.wantsStop)
      throw new Error(`The answer was not stopped: DELETE ${url} has the status ${status}.`);
  }, [url]);
  useEffect(() => {
    if (latest.current.wantsStop && chat.status === "streaming") stop().catch(console.error);
    if (!isAsking) latest.current.wantsStop = false;
  }, [chat.status]);

  const { isOffline } = live;
  const hasOlder = live.previous !== null;
  const isLoading = !isCurrent && !isAsking && !live.messages.length;
  const canGoOn = status === "ready" && Boolean(last) && markOf(last, ENDING) === "step_limit";
  const added = { hasOlder, loadOlder, isOffline, isLoading, unsent, discard, canGoOn };
  return { ...chat, status, error, stop, ...added };
}

function isRunning({ turn, messages }: ChatPage): boolean {
  const needsWorker = turn?.state === "running" || turn?.state === "waiting";
  return needsWorker || messages.some((each) => markOf(each, UNFINISHED));
}

/** Whether the store has all of a failed request, and its answer has not failed too. */
function hasRecovered(
  page: ChatPage,
  { last, turn }: { last?: UIMessage; turn: ChatPage["turn"] },
  unsent: UIMessage[],
): boolean {
  const newest = page.messages.at(-1);
  if (!last || !newest || ["failed", "abandoned"].includes(markOf(newest, ENDING))) return false;
  const stored = page.messages.find(({ id }) => id === last.id);
  if (last.role === "assistant") return Boolean(stored) && !hasUnsentDecisions(stored!, last);
  // A question that is asked again is stored anyway, so only a new turn shows that it has arrived.
  if (markOf(last, STORED)) return page.turn?.seq !== turn?.seq;
  return !unsent.some(({ id }) => id === last.id);
}

function isSameList(one: unknown[], other: unknown[]): boolean {
  return one.length === other.length && one.every((each, index) => each === other[index]);
}
