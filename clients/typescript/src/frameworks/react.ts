"use client";

/**
 * React hooks that keep a page in step with its chat: after a reload, and in a second tab. They talk
 * to a route of your own, which calls `follow` and `stop` of `contextstore-client/ai-sdk`.
 */

import type { ChatStatus, UIMessage } from "ai";
import { useCallback, useEffect, useRef } from "react";
import type { Message } from "../api.js";
import type { ChatPage } from "./follow.js";
import { forPage, isWaiting, marked, markOf, STORED, UNFINISHED } from "./forms.js";
import { storedField } from "./history.js";
import { type MessagesOptions, useMessages } from "./use-messages.js";

export type { ChatPage } from "./follow.js";
export { type MessagesOptions, useMessages } from "./use-messages.js";

/** What `useLiveChat` needs of the result of `useChat`. */
export interface ChatHelpers {
  status: ChatStatus;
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
 *   `isOffline` are new.
 */
export function useLiveChat<Chat extends ChatHelpers>(
  chat: Chat,
  url: string,
  options: Pick<MessagesOptions, "fetch"> = {},
) {
  const isAsking = chat.status === "submitted" || chat.status === "streaming";
  const live = useMessages(url, { ...options, format: "ai-sdk", isPaused: isAsking });
  const isCurrent = live.isCurrent && !isAsking;
  useEffect(() => {
    if (isCurrent) chat.setMessages((shown) => merged(live, shown, chat.status === "error"));
  }, [live.messages, isCurrent]);

  const isWritten = isCurrent && live.messages.some((each) => markOf(each, UNFINISHED));
  const status: ChatStatus = isWritten ? "streaming" : chat.status;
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

  const { previous, loadOlder, isOffline } = live;
  const isLoading = !live.isCurrent && !isAsking && !live.messages.length;
  return { ...chat, status, stop, hasOlder: previous !== null, loadOlder, isOffline, isLoading };
}

/** Merge the stored messages with what the browser has added but not yet sent. */
function merged(page: ChatPage, shown: UIMessage[], hasFailed: boolean): UIMessage[] {
  const byId = new Map(shown.map((each) => [each.id, each]));
  const stored = page.messages
    .filter(({ erased }) => !erased)
    .map((each) => {
      const message = toUIMessage(page, each);
      const own = byId.get(message.id);
      // The same object lets React skip the messages that have not changed.
      return own && own !== message ? withUnsent(message, own) : message;
    });
  const last = shown.at(-1);
  const isKnown = last && page.messages.some(({ id }) => id?.startsWith(last.id));
  const isUnsent = hasFailed && last?.role === "user" && !markOf(last, STORED) && !isKnown;
  return isUnsent ? [...stored, last] : stored;
}

const converted = new WeakMap<Message, UIMessage>();

function toUIMessage({ siblings }: ChatPage, message: Message): UIMessage {
  if (!converted.has(message)) {
    const { seq, role, parts, metadata, inserted_at, hidden } = message;
    const id = message.id?.replace(/(~(edit|copy)~\d+)+$/, "") ?? `seq-${seq}`; // An app may insist on its own ids.
    const stored = storedField(
      { siblings, times: { [seq]: inserted_at }, hidden: hidden ? [seq] : [] },
      seq,
    );
    converted.set(
      message,
      marked(forPage({ id, role, parts, metadata } as UIMessage), { [STORED]: stored }),
    );
  }
  return converted.get(message)!;
}

/** Add the tool results and approvals that only the browser has so far to a stored message. */
function withUnsent(message: UIMessage, own: UIMessage): UIMessage {
  if (!message.parts.some(isWaiting)) return message;
  const parts = message.parts.map((part: any) => {
    const given: any =
      isWaiting(part) && own.parts.find((each: any) => each.toolCallId === part.toolCallId);
    return /^(output-|approval-responded)/.test(given?.state) ? given : part;
  });
  return { ...message, parts };
}
