/** Finds in any SDK's response why the model has stopped. The node decides what that means. */

/** The field `ending` in the metadata of a stored answer. */
export type Ending = "completed" | "stopped" | "length" | "step_limit" | "failed" | "abandoned";

/** The finish reasons of a response or a message. */
export function reasonsIn(response: any): string[] {
  const { choices, candidates, response_metadata, status, output } = response;
  const ended = (choices ?? candidates)?.[0] ?? response_metadata ?? response;
  const found = [
    ended.finish_reason ?? ended.finishReason ?? ended.stop_reason ?? ended.stopReason,
    ended.native_finish_reason ?? ended.done_reason,
    ended.incomplete_details?.reason ?? response.promptFeedback?.blockReason,
    // The status of a single item says nothing about the rest of its response, unless it was cut.
    output || status === "incomplete" ? status : undefined,
  ];
  return found.filter((each) => each && typeof each === "string");
}
