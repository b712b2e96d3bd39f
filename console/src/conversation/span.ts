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

/** Add a new message. Any open one may come again, because it has grown. */
export function withLive(span: Span, message: Message): Span {
  const head_seq = Math.max(span.head_seq, message.seq);
  const last = span.messages.at(-1);
  if (span.next !== null || (last && message.seq <= last.seq)) {
    return withRevised({ ...span, head_seq }, message);
  }
  return withNewer(span, { ...span, messages: [message], head_seq, siblings: {} });
}

/** Replace the earlier form of a message, if the span has one. Live text keeps the revision. */
export function withRevised(span: Span, message: Message): Span {
  const arrived = message.revision ?? 0;
  const isEarlier = ({ seq, revision = 0, erased, live }: Message) =>
    seq === message.seq &&
    !erased &&
    (revision < arrived || (revision === arrived && Boolean(live || message.live)));
  return mapped(span, (shown) => (isEarlier(shown) ? message : shown));
}

/** Flag the messages in these ranges of seqs as hidden, and no others. */
export function withHidden(span: Span, ranges: readonly [number, number][]): Span {
  return mapped(span, (shown) => {
    const hidden = ranges.some(([first, last]) => first <= shown.seq && shown.seq <= last);
    return hidden === Boolean(shown.hidden) ? shown : { ...shown, hidden };
  });
}

/** The same object if nothing is new, so that no message is rendered again. */
function allSiblings({ siblings }: Span, page: Span): Span["siblings"] {
  return Object.keys(page.siblings).length ? { ...siblings, ...page.siblings } : siblings;
}

/**
 * Replace the messages that were patched or erased. The others stay the same objects. The stream
 * says which are hidden, and may be ahead of the read.
 */
export function withChanged(span: Span, read: readonly Message[]): Span {
  const stateOf = ({ erased, metadata }: Message) => JSON.stringify([erased, metadata]);
  const bySeq = new Map(read.map((message) => [message.seq, message]));
  return mapped(span, (shown) => {
    const present = bySeq.get(shown.seq);
    const isOlder = !present?.erased && (present?.revision ?? 0) < (shown.revision ?? 0);
    if (!present || shown.erased || stateOf(present) === stateOf(shown)) return shown;
    return isOlder
      ? { ...shown, metadata: present.metadata }
      : { ...present, hidden: shown.hidden };
  });
}

/** The same object if no message changes. */
function mapped(span: Span, change: (shown: Message) => Message): Span {
  const messages = span.messages.map(change);
  return messages.some((each, at) => each !== span.messages[at]) ? { ...span, messages } : span;
}
