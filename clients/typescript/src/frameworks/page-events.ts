/** Applies the events of docs/api/streams.md to a page of messages. This module is pure. */

import type { UIMessage } from "ai";
import type { ChatPage } from "./history.js";

export const EMPTY: ChatPage<any> = {
  messages: [],
  previous: null,
  turn: null,
  chat: { title: null, visibility: null, cleared_seq: 0, window: null },
};

/** Return the page after an event. A message that has not changed stays the same object. */
export function withEvent(page: ChatPage, event: string, data: any): ChatPage {
  switch (event) {
    case "page":
      return data;
    case "message":
      return withMessage(page, data.message, data.keep);
    case "text":
      return changed(page, data.id, ({ parts, ...fields }) => {
        const part: any = parts[data.part];
        return {
          ...fields,
          parts: parts.with(data.part, { ...part, text: part.text + data.text }),
        };
      });
    case "turn":
      return { ...page, turn: data.turn };
    case "chat":
      return { ...page, chat: data.chat };
    default:
      return page; // A newer node may send more.
  }
}

/** Put an older page before a page. */
export function withOlder(page: ChatPage, older: ChatPage): ChatPage {
  return { ...page, messages: [...older.messages, ...page.messages], previous: older.previous };
}

/** The seq of a page's oldest message, or Infinity if it has none. */
export function oldestSeq({ messages }: ChatPage): number {
  return (messages[0]?.metadata as any)?.stored.seq ?? Infinity;
}

function withMessage(page: ChatPage, message: UIMessage, keep: number): ChatPage {
  if (!page.messages.some(({ id }) => id === message.id)) {
    return { ...page, messages: [...page.messages, message] };
  }
  return changed(page, message.id, ({ parts }) => ({
    ...message,
    parts: [...parts.slice(0, keep), ...message.parts],
  }));
}

function changed(page: ChatPage, id: string, change: (old: UIMessage) => UIMessage): ChatPage {
  return { ...page, messages: page.messages.map((each) => (each.id === id ? change(each) : each)) };
}
