/** The part of a branch that is on the page. It is limited, so a long history stays fast. */

import type { Message } from "../api.ts";

const MESSAGES_MAX = 500;

export interface Span {
  /** Consecutive messages of one branch. */
  messages: Message[];
  /** The `before_seq` of the page with older messages, null if there are none. */
  previous: number | null;
  /** The `after_seq` of the page with newer messages, null if there are none. */
  next: number | null;
  /** The newest message of the branch that is known. */
  head_seq: number;
  /** By seq, all messages with the same parent, if there are several. */
  siblings: Record<string, number[]>;
}

export function withOlder(span: Span, page: Span): Span {
  const all = [...page.messages, ...span.messages];
  const messages = all.slice(0, MESSAGES_MAX);
  const next = messages.length < all.length ? messages.at(-1)!.seq : span.next;
  return { ...span, messages, previous: page.previous, next, siblings: allSiblings(span, page) };
}

export function withNewer(span: Span, page: Span): Span {
  const all = [...span.messages, ...page.messages];
  const messages = all.slice(-MESSAGES_MAX);
  const previous = messages.length < all.length ? messages[0]!.seq : span.previous;
  const head_seq = Math.max(span.head_seq, page.head_seq);
  const shown = messages.at(-1)?.seq ?? 0;
  // More may have come since the page was read.
  const next = shown < head_seq ? shown : null;
  return { messages, previous, next, head_seq, siblings: allSiblings(span, page) };
}

/** Add a new message. The newest one may come again, because it has grown. */
export function withLive(span: Span, message: Message): Span {
  const head_seq = Math.max(span.head_seq, message.seq);
  const last = span.messages.at(-1);
  if (span.next !== null || (last && message.seq < last.seq)) return { ...span, head_seq };
  const messages = last?.seq === message.seq ? span.messages.slice(0, -1) : span.messages;
  return withNewer({ ...span, messages }, { ...span, messages: [message], head_seq, siblings: {} });
}

/** The same object if nothing is new, so that no message is rendered again. */
function allSiblings({ siblings }: Span, page: Span): Span["siblings"] {
  return Object.keys(page.siblings).length ? { ...siblings, ...page.siblings } : siblings;
}

/** Replace the messages that were patched or erased. The others stay the same objects. */
export function withChanged(span: Span, read: readonly Message[]): Span {
  const stateOf = ({ erased, metadata }: Message) => JSON.stringify([erased, metadata]);
  const bySeq = new Map(read.map((message) => [message.seq, message]));
  const messages = span.messages.map((shown) => {
    const present = bySeq.get(shown.seq);
    const isOlder = !present?.erased && (present?.revision ?? 0) < (shown.revision ?? 0);
    if (!present || shown.erased || stateOf(present) === stateOf(shown)) return shown;
    return isOlder ? { ...shown, metadata: present.metadata } : present;
  });
  return messages.some((each, at) => each !== span.messages[at]) ? { ...span, messages } : span;
}
