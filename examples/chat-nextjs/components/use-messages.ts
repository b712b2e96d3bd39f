import { type Hiding, type Message, Store } from "contextstore-client";
import { useEffect, useState } from "react";
import { createTicket, loadMessages } from "@/app/actions";

export type Page = Awaited<ReturnType<typeof loadMessages>>;

/** Where the browser follows a chat. */
export interface Source {
  baseUrl: string;
  prefix: string;
  contextId: string;
}

/** The tombstone of an erased message. */
export const ERASED: Partial<Message> = { parts: [], metadata: {}, erased: true };

/** Time without a stream after which the page says so, and the pause after a failure. */
const RETRY_MS = 3_000;

/** The active branch of a chat, live from the store. So each open page shows the same. */
export function useMessages(id: string, { baseUrl, prefix, contextId }: Source, first: Page) {
  const [shown, setShown] = useState(first);
  const [isOffline, setOffline] = useState(false);

  function change(seq: number, fields: Partial<Message>) {
    const changed = (each: Message) => (each.seq === seq ? { ...each, ...fields } : each);
    setShown((old) => ({ ...old, messages: old.messages.map(changed) }));
  }

  useEffect(() => {
    const closed = new AbortController();
    let timer: ReturnType<typeof setTimeout> | undefined;
    const store = new Store({
      baseUrl,
      prefix,
      retryMs: Infinity, // A phone may be offline for hours and then return.
      ticket() {
        timer ??= setTimeout(() => setOffline(true), RETRY_MS);
        return createTicket(id);
      },
      async fetch(url, init) {
        const response = await fetch(url, init);
        if (!response.ok) return response;
        clearTimeout(timer);
        timer = undefined;
        setOffline(false);
        return response;
      },
    });

    /** Read the newest messages, and follow them until the branch changes or the chat is deleted. */
    async function followBranch(keepsOlder: boolean) {
      const page = await loadMessages(id);
      if (closed.signal.aborted) return;
      setShown((old) => (keepsOlder ? joined(old, page) : page));
      const switched = new AbortController();
      const messages = store.context(contextId).follow({
        afterSeq: page.head_seq,
        media: "reference",
        signal: AbortSignal.any([closed.signal, switched.signal]),
        onBranch: () => switched.abort(),
        onErased: (seq) => change(seq, ERASED),
        onMetadata: ({ seq, metadata }) => change(seq, { metadata }),
        onHidden: (hiding) => setShown((old) => withHiding(old, hiding)),
      });
      for await (const message of messages) {
        // A message that names its parent may be a new version, and only a page has the siblings.
        if (switched.signal.aborted || ("parent" in message && message.seq > page.head_seq)) return;
        setShown((old) => withMessage(old, message));
      }
    }

    (async () => {
      // `first` may be old: the browser's back button brings it again.
      for (let isFirst = true; !closed.signal.aborted; isFirst = false) {
        try {
          await followBranch(!isFirst);
        } catch {
          setOffline(true);
          await new Promise((done) => setTimeout(done, RETRY_MS));
        }
      }
    })();
    return () => {
      closed.abort();
      clearTimeout(timer);
    };
  }, [id, baseUrl, prefix, contextId]);

  async function loadOlder() {
    const older = await loadMessages(id, shown.previous!);
    setShown((old) => (old.previous === shown.previous ? prepended(older, old) : old));
  }

  return { ...shown, isOffline, loadOlder, change };
}

/** A new message joins the end. One that has grown comes again, and stays in its place. */
function withMessage(shown: Page, message: Message): Page {
  const isNew = message.seq > (shown.messages.at(-1)?.seq ?? 0);
  const messages = isNew
    ? [...shown.messages, message]
    : shown.messages.map((each) => (each.seq === message.seq ? message : each));
  return { ...shown, messages };
}

function withHiding(shown: Page, { hidden: ranges, cleared_seq }: Hiding): Page {
  const messages = shown.messages.map((each) => {
    const hidden = ranges.some(([first, last]) => first <= each.seq && each.seq <= last);
    return hidden === Boolean(each.hidden) ? each : { ...each, hidden };
  });
  return { ...shown, messages, clearedSeq: cleared_seq };
}

/** A new page, behind the older messages that are shown and are still on its branch. */
function joined(shown: Page, page: Page): Page {
  const index = shown.messages.findIndex(({ seq }) => seq === page.messages[0]?.seq);
  return index > 0 ? prepended({ ...shown, messages: shown.messages.slice(0, index) }, page) : page;
}

function prepended(older: Page, page: Page): Page {
  const messages = [...older.messages, ...page.messages];
  const siblings = { ...older.siblings, ...page.siblings };
  return { ...older, messages, siblings, clearedSeq: page.clearedSeq };
}
