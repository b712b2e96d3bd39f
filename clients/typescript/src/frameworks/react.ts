"use client";

/**
 * React hooks that keep a page in step with its chat: after a reload, and in a second tab. They talk
 * to a route of your own, which calls `follow` and `stop` of `contextstore-client/ai-sdk`, or `serve`
 * and `stop` in Python.
 */

import type { ChatStatus, UIMessage } from "ai";
import { useCallback, useEffect, useMemo, useRef, useState } from "react";
import { checkOptions } from "../options.js";
import type { DraftFile } from "./draft-files.js";
import { markOf, newestAnswer } from "./forms.js";
import { ENDING, STORED, UNFINISHED } from "./marks.js";
import type { ChatPage } from "./history.js";
import { hasUnsentDecisions, merged } from "./own-messages.js";
import { useOutdated } from "./outdated.js";
import type { LivePage, LiveState } from "./live-page.js";
import { NO_CONNECTION, Refused, RouteError } from "./route.js";
import { CheckedSends } from "./checked-sends.js";
import { useBrowserCalls } from "./browser-calls.js";
import { type MessagesOptions, useMessages } from "./use-messages.js";

export type { ChatPage } from "./history.js";
export { useChatList } from "./use-chat-list.js";
export { type MessagesOptions, useMessages } from "./use-messages.js";

/** What `useLiveChat` needs of the result of `useChat`. */
export interface ChatHelpers {
  status: ChatStatus;
  error?: Error;
  messages: any[];
  clearError(): void;
  setMessages(update: (messages: any[]) => any[]): void;
  sendMessage(...request: any[]): Promise<void>;
  regenerate(options?: { messageId?: string }): Promise<void>;
}

/** The options of `useLiveChat`. */
export interface LiveChatOptions extends Pick<MessagesOptions, "user" | "fetch"> {
  /** The tools without `execute` that a person answers. Their calls still wait after a reload. */
  formTools?: readonly string[];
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
 *   its `stop` ends the answer for all tabs. `hasOlder`, `loadOlder`, `isLoading`, `isOffline`,
 *   `access`, `draft`, `setDraft`, `draftFiles` and `setDraftFiles` are new. So is `unsent`, the
 *   questions that have not reached the store. They stay until `regenerate({ messageId })` sends
 *   them, or `discard(id)` or `takeBack(id)` removes them. `unsentReason` says why the newest
 *   of them was not sent, also if `error` is empty, as after a slow check or a reload.
 *   `canGoOn` says that the limit on steps has cut the newest answer, which `regenerate()`
 *   then goes on with. `window` has `used_tokens` and `token_budget`, or is null for a new chat.
 */
export function useLiveChat<Chat extends ChatHelpers>(
  chat: Chat,
  url: string,
  options: LiveChatOptions = {},
) {
  checkOptions(options, ["user", "fetch", "formTools"]);
  const { formTools = [], ...ofPage } = options;
  const isAsking = chat.status === "submitted" || chat.status === "streaming";
  // React may skip the status `streaming` of a quick answer. The page pauses all the same, or it
  // would take a stored chat for current that still lacks that answer.
  const [rendered, setRendered] = useState(chat.status);
  useEffect(() => setRendered(chat.status), [chat.status]);
  const wasQuick = rendered === "submitted" && chat.status === "ready";
  const live = useMessages(url, { ...ofPage, isPaused: chat.status === "streaming" || wasQuick });
  const { page, pending, access } = live;
  const isCurrent = live.isCurrent && !isAsking;
  const hasFailed = chat.status === "error";
  /** The questions that the page has been given to keep, or has given to `useChat`. */
  const [known] = useState(() => new WeakSet<UIMessage>());
  const shownPage = useRef(page);
  shownPage.current = page;
  const isShown = () => shownPage.current === page;
  const sends = useMemo(() => new CheckedSends(page, isShown), [page]);
  /** What this chat's actions read after a wait, when the hook may show another chat. */
  const latest = useMemo(() => ({ wantsStop: false }) as Latest<Chat>, [page]);
  const isOutdated = useOutdated(page, chat.messages);
  const unsent: Chat["messages"] = useMemo(
    () => pending.filter(({ status }) => status === "unsent").map(({ message }) => message),
    [pending],
  );
  const idleTurn = useRef(live.turn);
  /** The failed request: the message with which it has left the page, and the turn before it. */
  const failed = useMemo(
    () => ({
      last: chat.messages.at(-1),
      turn: idleTurn.current,
      isRepeat: Boolean(latest.replaced),
    }),
    [chat.error],
  );
  if (!isAsking) idleTurn.current = live.turn;

  // It has to see the page's own messages before the stored ones replace them.
  useBrowserCalls(url, chat, { ...live, isCurrent }, formTools);
  useEffect(() => {
    keepQuestions(page, chat.messages, known);
    const { id } = chat.messages.findLast(({ role }) => role === "user") ?? {};
    const last = chat.messages.at(-1);
    if (isAsking && last?.role === "assistant" && !markOf(last, STORED)) page.noteSent(id);
  }, [page, chat.messages.length, chat.status]);
  useEffect(() => {
    if (!hasFailed) return;
    const sending = page.state.pending.filter(({ status }) => status === "sending");
    const posted = sending.filter(({ message }) => known.has(message));
    for (const { message } of posted) page.typed.markFailed(message.id, failureOf(chat.error));
  }, [chat.error]);
  useEffect(() => {
    // An app may have cut the messages off for the question that is held, as for an edit.
    if (isAsking || sends.isHolding) return;
    chat.setMessages((shown) => {
      keepQuestions(page, shown, known); // `sendMessage` may have run since this render.
      const { pending: own, messages } = page.state;
      const isStored = (each: UIMessage, index: number, all: UIMessage[]) =>
        !known.has(each) || all[index + 1]?.role === "assistant";
      const whole = hasFailed ? withReplaced(shown, latest.replaced) : shown;
      const others = whole.filter(isStored).filter((message) => !isOutdated(message));
      for (const { message } of own) known.add(message);
      return merged(isCurrent ? messages : others, own, shown, hasFailed);
    });
    if (isCurrent && hasFailed && hasRecovered(page.state, failed)) chat.clearError();
  }, [live.messages, live.turn, pending, isCurrent, chat.error]);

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
  const isCut = hasFailed && chat.error instanceof TypeError && failed.last?.role === "assistant";
  const mayGoOn = (isCut || (last && markOf(last, UNFINISHED))) && !live.isOffline;
  // The answer has ended well, but the effect above clears the error only after this render.
  const isAboutToClear = isCut && isCurrent && hasRecovered(live, failed);
  const isWritten = isCurrent ? isRunning(live) || isAboutToClear : mayGoOn && !isAsking;
  const ownStatus = sends.isHolding && !isAsking ? "submitted" : chat.status;
  const status: ChatStatus = isWritten ? "streaming" : ownStatus;
  const error = isWritten && isCut ? undefined : chat.error;
  const mayBeOutdated = !isCurrent || live.isOffline;
  Object.assign(latest, { chat, status, options, mayBeOutdated });
  const sendMessage: Chat["sendMessage"] = useCallback(
    async (question, ...more) => {
      const keep = (shown: UIMessage[]) => {
        keepQuestions(page, shown, known);
        return shown;
      };
      const post = (given: unknown) => {
        const { chat } = latest;
        latest.replaced = undefined;
        const posting = chat.sendMessage(given, ...more);
        // React may render the question long after it has left, and a reload would then lose it.
        queueMicrotask(() => chat.setMessages(keep));
        return posting;
      };
      const isQuestion = question && (question.role ?? "user") === "user";
      if (isQuestion) await sends.send(question, () => latest.chat.messages, post);
      else if (isShown()) await post(question);
    },
    [page],
  );
  const regenerate: Chat["regenerate"] = useCallback(
    async (request) => {
      const { chat, mayBeOutdated } = latest;
      const id = request?.messageId ?? chat.messages.at(-1)?.id;
      await sends.once(request?.messageId ?? "", async () => {
        const question = page.typed.find(id);
        if (question) page.typed.keep(question);
        const obstacle = (question || mayBeOutdated || !isShown()) && (await sends.obstacle());
        if (obstacle) return question && page.typed.markUnsent(question.message.id, obstacle);
        if (question && !page.typed.isWanted(question.message)) return;
        // Messages may have come during the check, and `useChat` would take the newest.
        const lastId = latest.chat.messages.at(-1)?.id;
        if (!request?.messageId && lastId !== id) {
          return question && page.typed.markUnsent(question.message.id, "");
        }
        latest.replaced = question ? undefined : latest.chat.messages;
        // `useChat` would take a note of the app for the answer. The store keeps such notes.
        if (!question && !request?.messageId) chat.setMessages(withoutLastNotes);
        await chat.regenerate(request);
      });
    },
    [page],
  );
  // Aborting the request would leave the page with less text than the store. The stream ends itself.
  const stop = useCallback(async () => {
    // Apps also call it when they open another chat, whose answer must go on.
    if (!isShown() || !["submitted", "streaming"].includes(latest.status)) return;
    latest.wantsStop = latest.status === "submitted"; // It may not have begun yet.
    const { ok, status } = await (latest.options.fetch ?? fetch)(url, { method: "DELETE" });
    if (!ok && !latest.wantsStop)
      throw new Error(`The answer was not stopped: DELETE ${url} has the status ${status}.`);
  }, [page]);
  useEffect(() => {
    if (latest.wantsStop && chat.status === "streaming") stop().catch(console.error);
    if (!isAsking) latest.wantsStop = false;
  }, [chat.status]);

  const { isOffline } = live;
  const hasOlder = live.previous !== null;
  const isLoading = !isCurrent && !isAsking && !live.messages.length;
  const answer = newestAnswer(chat.messages);
  const canGoOn = status === "ready" && Boolean(answer) && markOf(answer, ENDING) === "step_limit";
  const typed = {
    unsent,
    unsentReason: pending.findLast(({ status }) => status === "unsent")?.error,
    discard: page.discard,
    takeBack: page.takeBack,
    draft: live.drafts[""] ?? "",
    setDraft: page.setDraft,
    draftFiles: live.draftFiles[""] ?? NO_FILES,
    setDraftFiles: page.setDraftFiles,
  };
  const { window } = live.chat;
  const added = { hasOlder, loadOlder, isOffline, isLoading, access, canGoOn, window, ...typed };
  const messages: Chat["messages"] = chat.messages.some(isOutdated)
    ? chat.messages.filter((message) => !isOutdated(message))
    : chat.messages;
  return { ...chat, messages, status, error, sendMessage, regenerate, stop, ...added };
}

const NO_FILES: DraftFile[] = [];

/** The statuses with which `respond` refuses a question, in words for its user. */
const REFUSING: unknown[] = [400, 409, 429];

function failureOf(error: (Error & { statusCode?: number }) | undefined): RouteError {
  const isRefused = error && REFUSING.includes(error.statusCode);
  return isRefused ? new Refused(error.message) : new RouteError(NO_CONNECTION);
}

/** The newest render of one chat, and what its actions have left. */
interface Latest<Chat> {
  chat: Chat;
  status: ChatStatus;
  options: LiveChatOptions;
  mayBeOutdated: boolean;
  wantsStop: boolean;
  /** The messages before the newest request, if that is a regeneration. */
  replaced?: UIMessage[];
}

/** `useChat` removes an answer before it asks for another. Put it back, unless another has begun. */
function withReplaced(shown: UIMessage[], replaced: UIMessage[] = []): UIMessage[] {
  const isCutOff = shown.length < replaced.length && shown.at(-1) === replaced[shown.length - 1];
  return isCutOff ? replaced : shown;
}

/** Give the page the questions of `useChat` that are not from the store, and lack an answer. */
function keepQuestions(page: LivePage, shown: UIMessage[], known: WeakSet<UIMessage>): void {
  for (const [index, message] of shown.entries()) {
    if (message.role !== "user" || markOf(message, STORED) || known.has(message)) continue;
    if (shown[index + 1]?.role === "assistant") continue;
    known.add(message);
    const isEdit = page.state.messages.some(({ id }) => id === message.id);
    const after = shown[index - 1]?.id;
    // React may not have rendered the failure of the question before.
    if (after) page.typed.markUnsent(after, NO_CONNECTION);
    page.typed.keep({ message, isEdit, after, at: Date.now() });
  }
}

function withoutLastNotes(shown: UIMessage[]): UIMessage[] {
  return shown.slice(0, shown.indexOf(newestAnswer(shown)!) + 1);
}

function isRunning({ turn, messages }: ChatPage): boolean {
  const needsWorker = turn?.state === "running" || turn?.state === "waiting";
  return needsWorker || messages.some((each) => markOf(each, UNFINISHED));
}

/** Whether the store has all of a failed request, and its answer has not failed too. */
function hasRecovered(
  page: LiveState,
  { last, turn, isRepeat }: { last?: UIMessage; turn: ChatPage["turn"]; isRepeat: boolean },
): boolean {
  const newest = newestAnswer(page.messages);
  if (!last || !newest || ["failed", "abandoned"].includes(markOf(newest, ENDING))) return false;
  const stored = page.messages.find(({ id }) => id === last.id);
  // An event may have put the old answer back before the regeneration failed.
  const isOld = isRepeat && markOf(last, STORED);
  if (last.role === "assistant" && !isOld)
    return Boolean(stored) && !hasUnsentDecisions(stored!, last);
  // A question that is asked again is stored anyway, so only a new turn shows that it has arrived.
  if (markOf(last, STORED)) return page.turn?.seq !== turn?.seq;
  return !page.pending.some(({ message }) => message.id === last.id);
}
