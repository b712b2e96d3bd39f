/** Tells how a model's answer has ended, from the response of any SDK. */

/** The field `ending` in the metadata of a stored answer. */
export type Ending = "completed" | "stopped" | "length" | "failed" | "abandoned";

/** The finish reason of a response or a message; undefined if it has none. */
export function reasonIn(response: any): string | undefined {
  const { choices, candidates, response_metadata, incomplete_details } = response;
  const { finish_reason, finishReason, stop_reason, stopReason, status } =
    (choices ?? candidates)?.[0] ?? response_metadata ?? response;
  const reason = finish_reason ?? finishReason ?? stop_reason ?? stopReason;
  const found = reason ?? incomplete_details?.reason ?? status;
  return typeof found === "string" ? found : undefined;
}
