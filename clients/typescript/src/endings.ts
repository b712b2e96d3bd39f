/** Tells how a model's answer has ended, from the response of any SDK. */

/** The field `ending` in the metadata of a stored answer. */
export type Ending = "completed" | "stopped" | "length" | "failed" | "abandoned";

/** Map a provider's finish reason to an `Ending`. */
export function endingFor(reason: unknown): Ending {
  if (/^(length|max_(output_)?tokens|model_context_window_exceeded)$/i.test(`${reason}`)) {
    return "length";
  }
  const isFailed = /^(error|failed|content.filter(ed)?|safety|recitation)$/i.test(`${reason}`);
  return isFailed ? "failed" : "completed";
}

/** The finish reason of a response or a message; undefined if it has none. */
export function reasonIn(response: any): unknown {
  const { choices, candidates, response_metadata, incomplete_details } = response;
  const { finish_reason, finishReason, stop_reason, stopReason, status } =
    (choices ?? candidates)?.[0] ?? response_metadata ?? response;
  return (
    finish_reason ??
    finishReason ??
    stop_reason ??
    stopReason ??
    incomplete_details?.reason ??
    status
  );
}

/** Whether a message is from the model, and ends with something other than a tool's call. */
export function isFinal(message: any): boolean {
  if (message.type === "ai") message = { ...(message.data ?? message), role: "assistant" }; // LangChain
  if (!["assistant", "model"].includes(message.role) || message.open) return false;
  const last = [message.content ?? message.parts].flat().at(-1) ?? {};
  const hasCall = message.tool_calls?.length || last.functionCall || last.toolUse;
  return !(hasCall || message.function_call || /tool/.test(last.type));
}
