/**
 * Limits what a browser may store: its user's text and files, approvals, and pending tool results.
 *
 * Anyone can send a request, so nothing is copied from it that is not named here. A message could
 * otherwise be an instruction, pin itself, give its own size, or forge a tool's result.
 */

import { isToolUIPart, type UIMessage } from "ai";

type Part = UIMessage["parts"][number];

/** A request that `useChat` would never send. The error message is returned to the browser. */
export class BadRequest extends Error {}

/** Return a user's message with only the allowed fields. Throws `BadRequest` for anything else. */
export function parseQuestion({ id, role, parts, metadata }: UIMessage): UIMessage {
  if (role !== "user") throw new BadRequest("A page can only send messages of the role user.");
  if (!parts.length) throw new BadRequest("The message has no parts.");
  return { id, role, parts: parts.map(parseUserPart), ...(metadata !== undefined && { metadata }) };
}

function parseUserPart(part: Part): Part {
  if (part?.type === "text" && typeof part.text === "string") {
    return { type: "text", text: part.text };
  }
  if (part?.type === "file" && typeof part.url === "string" && typeof part.mediaType === "string") {
    const { type, mediaType, url, filename } = part;
    return { type, mediaType, url, ...(typeof filename === "string" && { filename }) };
  }
  if (typeof part?.type === "string" && part.type.startsWith("data-")) {
    const { type, id, data } = part as Extract<Part, { data: unknown }>;
    return { type, id, data }; // No model gets it.
  }
  throw new BadRequest("A user's message can only have text, files and data.");
}

/**
 * Copy pending approvals and tool results from the browser's copy of an answer to the stored
 * answer. Returns undefined if there are none. `runsHere` identifies the server's tools, whose
 * results a browser may not supply.
 */
export function continued(
  stored: UIMessage,
  sent: UIMessage,
  runsHere: (part: Part) => boolean,
): UIMessage | undefined {
  const parts = stored.parts.map((part) => {
    if (!isToolUIPart(part)) return part;
    const given: any = sent.parts.find((each: any) => each?.toolCallId === part.toolCallId);
    let next: any = part;
    if (part.state === "approval-requested" && given?.approval?.id === part.approval.id) {
      const { approved, reason } = given.approval;
      if (typeof approved !== "boolean") return part;
      const approval = {
        ...part.approval,
        approved,
        ...(typeof reason === "string" && { reason }),
      };
      next = { ...part, state: "approval-responded", approval };
    }
    // An approved tool runs on the server, unless the options show that it cannot.
    const isOpen = next.state === "input-available" || next.approval?.approved === true;
    if (!isOpen || next.state.startsWith("output-") || runsHere(next)) return next;
    if (given?.state === "output-available") {
      return { ...next, state: given.state, output: given.output };
    }
    if (given?.state === "output-error") {
      return { ...next, state: given.state, errorText: `${given.errorText}` };
    }
    return next;
  });
  return parts.some((part, index) => part !== stored.parts[index])
    ? { ...stored, parts }
    : undefined;
}
