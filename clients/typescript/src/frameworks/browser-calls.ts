/**
 * Ends a turn whose call waits for a page that is gone.
 *
 * Only the page that has asked gets the call of a tool that runs in the browser. When that page
 * goes, it leaves a note. The next page of this browser that sees the call still waiting stops the
 * turn, and the node records the outcome as unknown.
 *
 * A tab that crashes or is discarded cannot write as it goes. So where the browser has Web Locks, a
 * page also leaves its note at once, and that counts only when the page has lost its lock.
 */

import { type ChatStatus, getToolName, isToolUIPart, type UIMessage } from "ai";
import { useEffect } from "react";
import type { ChatPage } from "./history.js";
import type { LivePage, LiveState } from "./live-page.js";
import { read, write } from "./unsent.js";

/** The key of a chat's note, which has the id of the question. It also names the lock. */
const keyOf = (url: string) => `contextstore:asked:${url}`;

/** By the URL of the live route, what ends this tab's claim on the calls. */
const claims = new Map<string, AbortController>();

/** @param formTools - The tools that a person answers, on any page. */
export function useBrowserCalls(
  url: string,
  { status, messages }: { status: ChatStatus; messages: UIMessage[] },
  live: LiveState & { page: LivePage },
  formTools: readonly string[],
): void {
  const questionId = messages.findLast(({ role }) => role === "user")?.id;
  const isAsking = status === "submitted" || status === "streaming";
  useEffect(() => {
    if (isAsking && questionId) takeCalls(url, questionId);
  }, [url, isAsking, questionId]);

  useEffect(() => {
    if (!live.isCurrent || !live.turn) return;
    const { state } = live.turn;
    // While another tab's question is on its way, the turn that has ended is the one before.
    const isSending = live.pending.some(({ status }) => status === "sending");
    if (!["waiting", "running", "paused"].includes(state) && !isSending) return endCalls(url);
    if (!awaitsPage(live, formTools)) return;
    const stopIfGone = () => {
      if (read(keyOf(url)) === questionId) live.page.stop().catch(console.error);
    };
    if (navigator.locks) {
      const watch = new AbortController();
      navigator.locks.request(keyOf(url), { signal: watch.signal }, stopIfGone).catch(() => {});
      return () => watch.abort();
    }
    const onStorage = ({ key }: StorageEvent) => key === keyOf(url) && stopIfGone();
    stopIfGone();
    window.addEventListener("storage", onStorage);
    return () => window.removeEventListener("storage", onStorage);
  }, [url, live.isCurrent, live.turn, questionId]);
}

/** This page gets the calls of the answer to this question, until `endCalls`. */
function takeCalls(url: string, questionId: string): void {
  const [old, claim] = [claims.get(url), new AbortController()];
  claims.set(url, claim);
  const ended = new Promise((done) => (claim.signal.onabort = done));
  const leave = () => void write(keyOf(url), questionId);
  write(keyOf(url), null);
  window.addEventListener("pagehide", leave);
  void ended.then(() => window.removeEventListener("pagehide", leave));
  // The lock passes straight from the page that has asked before, so no watcher gets it in between.
  navigator.locks?.request(keyOf(url), { steal: true }, () => (leave(), ended)).catch(() => {});
  old?.abort();
}

/** No call waits for a page any more. */
function endCalls(url: string): void {
  write(keyOf(url), null);
  claims.get(url)?.abort();
  claims.delete(url);
}

/** Whether a page's turn waits for a tool in a browser. A person may answer those of `formTools`. */
function awaitsPage({ turn, messages }: ChatPage, formTools: readonly string[]): boolean {
  if (turn?.state !== "paused" || turn.undecided) return false;
  const calls = messages.at(-1)?.parts.filter(isToolUIPart) ?? [];
  const open = calls.filter(({ state }) => !state.startsWith("output-"));
  if (open.some(({ state }) => state === "approval-requested")) return false;
  return open.some((call) => !formTools.includes(getToolName(call)));
}
