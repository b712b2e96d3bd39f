/** Compares the window of an answer's next step with the AI SDK's own messages. This module is pure. */

import { isToolUIPart, type ModelMessage, type UIMessage } from "ai";

/** Maximum size of an unmasked tool error for the model. The window's budget has not counted it. */
const ERROR_CHARACTERS_MAX = 2_000;

/**
 * Restore the real tool errors from the SDK's `own` messages. The stored answer has them as
 * `onError` masked them for the browser, but the model needs them to correct its calls.
 */
export function withRealErrors(
  messages: ModelMessage[],
  own: readonly ModelMessage[],
): ModelMessage[] {
  const isError = (part: any) => part.output?.type.startsWith("error-");
  const errors: any[] = own
    .flatMap(({ role, content }) => (role === "tool" ? content : []))
    .filter((part) => isError(part) && JSON.stringify(part).length <= ERROR_CHARACTERS_MAX);
  const withReal = (part: any) => {
    const real = isError(part) && errors.find(({ toolCallId }) => toolCallId === part.toolCallId);
    return real ? { ...part, output: real.output } : part;
  };
  return messages.map((each) =>
    each.role === "tool" ? { ...each, content: each.content.map(withReal) } : each,
  );
}

/** A test of whether a message of the model has a tool result that is not yet in `answer`. */
export function hasResultNotIn(answer: UIMessage): (message: ModelMessage) => boolean {
  const waiting = answer.parts
    .filter(isToolUIPart)
    .filter(({ state }) => state === "approval-responded")
    .map(({ toolCallId }) => toolCallId);
  return ({ role, content }) =>
    role === "tool" &&
    content.some((part) => part.type === "tool-result" && waiting.includes(part.toolCallId));
}

/**
 * Drop the steering messages at the end of the answer, because the SDK passes them again when it
 * repeats a step.
 */
export function withoutNewSteering(messages: UIMessage[]): UIMessage[] {
  const answer = messages.at(-1);
  if (answer?.role !== "assistant") return messages;
  const last = answer.parts.findLastIndex(
    ({ type }) => !/^(step-start|steering-message)$/.test(type),
  );
  return messages.with(-1, { ...answer, parts: answer.parts.slice(0, last + 1) });
}
