/** Keeps on a page what its user has written, but the store does not have. */

import type { UIMessage } from "ai";
import { isWaiting, markOf } from "./forms.js";
import { STORED } from "./marks.js";

/** The questions of one page whose requests have failed. `useChat` itself forgets which they are. */
export class Unsent {
  /** By id, each question and the id of the message that it followed. */
  private readonly questions = new Map<string, { message: UIMessage; after?: string }>();

  get messages(): UIMessage[] {
    return [...this.questions.values()].map(({ message }) => message);
  }

  /** Note the questions among the page's messages that are not from the store and lack an answer. */
  note(shown: UIMessage[]): void {
    for (const [index, message] of shown.entries()) {
      if (message.role !== "user" || markOf(message, STORED)) continue;
      if (shown[index + 1]?.role === "assistant") this.questions.delete(message.id);
      else this.questions.set(message.id, { message, after: shown[index - 1]?.id });
    }
  }

  discard(id: string): void {
    this.questions.delete(id);
  }

  /** Return the stored messages with all that only the page has. `hasFailed`: its last request has. */
  merge(stored: UIMessage[], shown: UIMessage[], hasFailed: boolean): UIMessage[] {
    const own = new Map(shown.map((each) => [each.id, each]));
    const merged = stored.map((each) => withDecisions(each, own.get(each.id)));
    for (const [id, { message, after }] of this.questions) {
      const index = merged.findIndex((each) => each.id === id);
      if (index < 0) {
        merged.splice(placeAfter(merged, after), 0, message);
      } else if (contentOf(merged[index]!) === contentOf(message)) {
        this.questions.delete(id); // Only the response was lost.
      } else if (hasFailed && shown.at(-1)?.id === id) {
        // An edit has the id of the old question. The page stays as it is, ready for a retry.
        merged.splice(index, Infinity, message);
      }
    }
    return merged;
  }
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

/** A stored file has another URL, so only its name counts. */
function contentOf({ parts }: UIMessage): string {
  return JSON.stringify(parts.map(({ type, text, filename }: any) => [type, text, filename]));
}
