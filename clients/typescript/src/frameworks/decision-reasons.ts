/** Gives a guard the reasons that a user has typed for decisions, before they are stored. */

import type { Checks } from "./checks.js";
import { Decision } from "./question.js";
import { type PageBody, postedMessage } from "./requests.js";

/** How many different reasons of one request are checked. Further ones are left out. */
const REASONS_MAX = 32;

/** Return a page's request with only those reasons that the guard has passed. */
export async function withPassedReasons(posted: PageBody, checks: Checks): Promise<PageBody> {
  const message = postedMessage(posted);
  if (!message || !Array.isArray(message.parts)) return posted; // The node refuses it.
  const parts: any[] = message.parts;
  // A page also sends the reasons of earlier steps again, which the store has already.
  const decided = parts.filter((part) => part?.state === "approval-responded");
  const passed = await passedAmong(
    decided.map(({ approval }) => approval?.reason),
    checks,
  );
  const checked = (part: any) =>
    part?.approval?.reason && !passed.has(part.approval.reason)
      ? { ...part, approval: { ...part.approval, reason: undefined } }
      : part;
  return { ...posted, message: { ...message, parts: parts.map(checked) } };
}

/** The same for an app's own decisions. */
export async function withPassedDecisions(given: Decision[], checks: Checks): Promise<Decision[]> {
  const passed = await passedAmong(
    given.map(({ reason }) => reason),
    checks,
  );
  return given.map(
    ({ callId, approved, reason }) =>
      new Decision(callId, approved, passed.has(reason) ? reason : undefined),
  );
}

async function passedAmong(reasons: unknown[], checks: Checks): Promise<Set<unknown>> {
  const texts = reasons.filter((reason) => typeof reason === "string").filter(Boolean);
  const passed = new Set<unknown>();
  for (const text of [...new Set(texts)].slice(0, REASONS_MAX))
    if (await checks.passes(text)) passed.add(text);
  return passed;
}
