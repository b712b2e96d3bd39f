/** Gives a guard the reasons that a user has typed for decisions, before they are stored. */

import type { Checks } from "./checks.js";
import type { ChatRequest } from "./requests.js";

/** How many different reasons of one request are checked. Further ones are left out. */
const REASONS_MAX = 32;

/** Return a page's request with only those reasons that the guard has passed. */
export async function withPassedReasons(posted: ChatRequest, checks: Checks): Promise<ChatRequest> {
  const message = posted.message ?? (Array.isArray(posted.messages) && posted.messages.at(-1));
  if (!message || !Array.isArray(message.parts)) return posted; // The node refuses it.
  const parts: any[] = message.parts;
  // A page also sends the reasons of earlier steps again, which the store has already.
  const decided = parts.filter((part) => part?.state === "approval-responded");
  const reasons = decided
    .map(({ approval }) => approval?.reason)
    .filter((reason) => reason && typeof reason === "string");
  const passed = new Set<string>();
  for (const reason of [...new Set(reasons)].slice(0, REASONS_MAX))
    if (await checks.passes(reason)) passed.add(reason);
  const checked = (part: any) =>
    part?.approval?.reason && !passed.has(part.approval.reason)
      ? { ...part, approval: { ...part.approval, reason: undefined } }
      : part;
  return { ...posted, message: { ...message, parts: parts.map(checked) } };
}
