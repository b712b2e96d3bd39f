/** Helpers for storing `useChat` messages, and the metadata fields that track an answer's state. */

import { isToolUIPart, type UIMessage } from "ai";

type Part = UIMessage["parts"][number];

/** The field in the metadata of a message that is still being written. */
export const UNFINISHED = "unfinished";
/** The field that says how an answer has ended. */
export const ENDING = "ending";
/** The field with the token of the request that may still write an answer. */
export const LEASE = "lease";
/** The metadata fields by which the node ties an answer to its turn. */
export const OF_TURN = [LEASE, "turn", "joined", "regenerate", "outcomes"];
/** The field with the seq and the siblings of a loaded message. It is never stored. */
export const STORED = "stored";

/** Return a copy of the message with `marks` added to its metadata. */
export function marked(message: UIMessage, marks: object): UIMessage {
  return { ...message, metadata: { ...(message.metadata as object), ...marks } };
}

/** A message without these fields of its metadata. */
export function without(message: UIMessage, ...names: string[]): UIMessage {
  const { metadata, ...others } = message;
  if (typeof metadata !== "object" || !metadata) return message;
  const kept = Object.entries(metadata).filter(([name]) => !names.includes(name));
  return kept.length ? { ...others, metadata: Object.fromEntries(kept) } : others;
}

/** A field of a message's metadata. */
export function markOf({ metadata }: { metadata?: any }, name: string): any {
  return metadata?.[name];
}

/**
 * Remove internal metadata for the browser. A completed answer looks as it would without a store.
 */
export function forPage(message: UIMessage): UIMessage {
  return without(message, ...OF_TURN, ...(markOf(message, ENDING) === "completed" ? [ENDING] : []));
}

/** Give an empty answer a `step-start` part, because a stored message needs at least one part. */
export function storable(answer: UIMessage): UIMessage {
  return answer.parts.length ? answer : { ...answer, parts: [{ type: "step-start" }] };
}

/** The tool calls of an answer's last step. If it has any, a later request may continue it. */
export function lastCalls({ parts }: UIMessage) {
  const isStart = (part: Part) => part?.type === "step-start";
  const said = parts.slice(0, parts.findLastIndex((part) => !isStart(part)) + 1);
  return said
    .slice(said.findLastIndex(isStart) + 1)
    .filter((part) => typeof part?.type === "string")
    .filter(isToolUIPart)
    .filter((part) => !part.providerExecuted || isWaiting(part));
}

/** Whether a part is a tool call without a result. */
export function isWaiting(part: Part): boolean {
  return (
    isToolUIPart(part) && (!part.state?.startsWith("output-") || Boolean((part as any).preliminary))
  );
}
