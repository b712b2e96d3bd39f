/** A React hook that follows a chat through the app's own route, so all tabs show the same. */

import type { UIMessage } from "ai";
import { useEffect, useMemo, useRef, useState, useSyncExternalStore } from "react";
import { checkOptions } from "../options.js";
import type { ChatPage } from "./history.js";
import { LivePage } from "./live-page.js";
import { EMPTY } from "./page-events.js";

export interface MessagesOptions<M extends UIMessage = UIMessage> {
  /** What `loadPage` has returned on your server. It is shown until the route responds. */
  first?: ChatPage<M>;
  /** Your own `fetch`, for example to add a token. */
  fetch?: typeof fetch;
  /** While it is true, the chat is not followed. */
  isPaused?: boolean;
}

/**
 * The stored messages of a chat, with the live text of its answers, for a page without `useChat`.
 *
 *     const { messages, previous, loadOlder } = useMessages(`/api/chat/${id}/live`);
 *
 * @param url - Your route, whose `GET` calls `follow`, or `serve` in Python. After the status 403
 *   or 404, the chat is empty.
 * @returns The fields of a page, and `isOffline`. `isCurrent` is false until the route has
 *   responded. `loadOlder` adds earlier messages, if `previous` is not null, and returns them.
 */
export function useMessages<M extends UIMessage = UIMessage>(
  url: string,
  options: MessagesOptions<M> = {},
) {
  checkOptions(options, ["first", "fetch", "isPaused"]);
  // A browser has only six connections to a host over HTTP/1.1, so hidden tabs give theirs up.
  const isHidden = useSyncExternalStore(
    onVisibility,
    () => document.visibilityState === "hidden",
    () => false,
  );
  const isPaused = isHidden || Boolean(options.isPaused);
  const own = useRef(options.fetch);
  own.current = options.fetch;
  const live = useMemo(
    () => new LivePage(url, options.first ?? EMPTY, (...call) => (own.current ?? fetch)(...call)),
    [url],
  );
  // An external store would be rendered at once for each word. State lets React batch them.
  const [seen, setSeen] = useState({ live, state: live.state });
  useEffect(() => live.subscribe(() => setSeen({ live, state: live.state })), [live]);
  useEffect(() => (isPaused ? undefined : live.connect()), [live, isPaused]);

  const { page, isCurrent, isOffline } = seen.live === live ? seen.state : live.state;
  const loadOlder = live.loadOlder as () => Promise<M[]>;
  return { ...(page as ChatPage<M>), isCurrent: isCurrent && !isPaused, isOffline, loadOlder };
}

function onVisibility(notify: () => void): () => void {
  document.addEventListener("visibilitychange", notify);
  return () => document.removeEventListener("visibilitychange", notify);
}
