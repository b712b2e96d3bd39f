/**
 * Ends a turn whose call waits for a page that is gone.
 *
 * Only the page that has asked gets the call of a tool that runs in the browser. When that page
 * goes, it leaves a note. The next page of this browser that sees the call still waiting stops the
 * turn, and the node records the outcome as unknown.
 */

import { type ChatStatus, getToolName, isToolUIPart, type UIMessage } from "ai";
import { useEffect } from "react";
import type { ChatPage } from "./history.js";
import type { LivePage, LiveState } from "./live-page.js";
import { read, write } from "./unsent.js";

/** The key of a chat's note, which has the id of the question. */
const keyOf = (url: string) => `contextstore:asked:${url}`;

/** The listeners that would leave this tab's notes, by the URL of the live route. */
const listeners = new Map<string, () => void>();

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
    if (!["waiting", "running", "paused"].includes(state)) return endCalls(url);
    if (!awaitsPage(live, formTools)) return;
    const stopIfGone = () => {
      if (read(keyOf(url)) === questionId) live.page.stop().catch(console.error);
    };
    const onStorage = ({ key }: StorageEvent) => key === keyOf(url) && stopIfGone();
    stopIfGone();
    window.addEventListener("storage", onStorage);
    return () => window.removeEventListener("storage", onStorage);
  }, [url, live.isCurrent, live.turn, questionId]);
}

/** This page gets the calls of the answer to this question, until `endCalls`. */
function takeCalls(url: string, questionId: string): void {
  endCalls(url);
  const leave = () => void write(keyOf(url), questionId);
  window.addEventListener("pagehide", leave);
  listeners.set(url, leave);
}

/** No call waits for a page any more. */
function endCalls(url: string): void {
  const leave = listeners.get(url);
  if (leave) window.removeEventListener("pagehide", leave);
  listeners.delete(url);
  write(keyOf(url), null);
}

/** Whether a page's turn waits for a tool in a browser. A person may answer those of `formTools`. */
function awaitsPage({ turn, messages }: ChatPage, formTools: readonly string[]): boolean {
  if (turn?.state !== "paused" || turn.undecided) return false;
  const calls = messages.at(-1)?.parts.filter(isToolUIPart) ?? [];
  const open = calls.filter(({ state }) => !state.startsWith("output-"));
  if (open.some(({ state }) => state === "approval-requested")) return false;
  return open.some((call) => !formTools.includes(getToolName(call)));
}
