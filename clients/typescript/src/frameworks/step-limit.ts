/** Tells an answer that a limit on steps has cut from one that is complete. This module is pure. */

import { getToolName, type UIMessage } from "ai";
import { isWaiting, lastCalls } from "./forms.js";

/** The SDK's finish reasons whose meaning the node decides. */
const BROKEN = ["length", "error", "content-filter", "interrupted"];

/**
 * Whether an answer ends with results that its model has not read.
 *
 * @param finishReason - The SDK's word for why the last response has ended.
 * @param isSdkLoop - Whether the SDK has run the steps. It goes on after any response with calls. A
 *   framework may end at a tool on purpose, so there only the reason `tool-calls` shows a cut.
 * @param finalTools - The tools whose result is the answer.
 */
export function isCutAtLimit(
  answer: UIMessage,
  finishReason: string | undefined,
  isSdkLoop: boolean,
  finalTools: readonly string[] = [],
): boolean {
  const wouldGoOn = isSdkLoop
    ? !BROKEN.includes(finishReason ?? "")
    : finishReason === "tool-calls";
  // A model that has read the results may have nothing more to say.
  const calls = answer.parts.at(-1)?.type === "step-start" ? [] : lastCalls(answer);
  const results = calls.filter(({ state }) => state === "output-available");
  const hasAnswer = results.some((part) => finalTools.includes(getToolName(part)));
  return wouldGoOn && calls.length > 0 && !calls.some(isWaiting) && !hasAnswer;
}
