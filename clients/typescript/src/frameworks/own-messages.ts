/** Merges the stored messages with what only the page of `useChat` has. This module is pure. */

import type { UIMessage } from "ai";
import { isWaiting } from "./forms.js";
import type { Pending } from "./unsent.js";

/** Return the stored messages with all that only the page has. `hasFailed`: its last request has. */
export function merged(
  stored: UIMessage[],
  pending: Pending[],
  shown: UIMessage[],
  hasFailed: boolean,
): UIMessage[] {
  const own = new Map(shown.map((each) => [each.id, each]));
  const all = stored.map((each) => withDecisions(each, own.get(each.id)));
  for (const { message, after } of pending) {
    const index = all.findIndex(({ id }) => id === message.id);
    // An edit has the id of the old question. After a failure, it stays last, ready for a retry.
    const endsPage = hasFailed && shown.at(-1)?.id === message.id;
    if (index < 0) all.splice(placeAfter(all, after), 0, message);
    else all.splice(index, endsPage ? Infinity : 1, message);
  }
  return all;
}

/** Whether a page's copy of an answer has a result or an approval that the stored one lacks. */
export function hasUnsentDecisions(stored: UIMessage, own: UIMessage): boolean {
  const stateOf = (part: any) => part.state;
  const { parts } = withDecisions(stored, own);
  return parts.some((part, index) => stateOf(part) !== stateOf(stored.parts[index]));
}

/** Add the tool results and approvals that only the browser has so far to a stored message. */
function withDecisions(message: UIMessage, own: UIMessage | undefined): UIMessage {
  // The same object lets React skip the messages that have not changed.
  if (!own || own === message || !message.parts.some(isWaiting)) return message;
  const parts = message.parts.map((part: any) => {
    const given = isWaiting(part) ? copyOf(part, message, own) : undefined;
    const isResult = given?.state?.startsWith("output-") && !given.preliminary;
    const isDecision = given?.state === "approval-responded" && part.state === "approval-requested";
    return isResult || isDecision ? given : part;
  });
  return { ...message, parts };
}

/** Find a stored tool part in the page's `own` copy. Some providers give every call the same id. */
function copyOf(part: any, stored: UIMessage, own: UIMessage): any {
  const hasSameId = (each: any) => each.toolCallId === part.toolCallId;
  const index = stored.parts.filter(hasSameId).indexOf(part);
  const copy: any = own.parts.filter(hasSameId)[index];
  // A decision under an id that the node has replaced counts for nothing, so the page asks again.
  return copy?.approval?.id === part.approval?.id ? copy : undefined;
}

/** Return the index after a message and its answer, or the end if that message is gone. */
function placeAfter(messages: UIMessage[], id: string | undefined): number {
  let index = messages.findIndex((each) => each.id === id) + 1;
  if (id !== undefined && !index) return messages.length;
  while (messages[index]?.role === "assistant") index++;
  return index;
}
