/**
 * The *inner* parts of an answer: what a sub-agent says and does inside a tool call.
 *
 * Pages show them like the answer's own. They are stored inside parts of the type `data-inner`, so
 * no model reads them, and the node takes none of them for a call.
 */

import { generateId, type UIMessage, type UIMessageChunk } from "ai";
import { asJson } from "../refused-results.js";
import { asksPerson, isCall, OpenParts, withoutResult } from "./open-parts.js";

const WRAPPER = "data-inner";
const ID_PREFIX = "inner-";
/** The `providerMetadata` of an inner part. */
const MARK = { contextstore: { inner: true } };
/** Maximum size of a stored message's inner parts. By default, a whole message may have 1 MiB. */
const STORED_BYTES_MAX = 256 * 2 ** 10;
const TOO_LARGE = {
  type: "text",
  text: "[This part was too large to keep.]",
  state: "done",
  providerMetadata: MARK,
};

/** Turns the chunks of a sub-agent's stream into those of inner parts. */
export class InnerStream {
  /** The parts that are open, by the sub-agent's own ids. */
  readonly open = new OpenParts();
  private readonly prefix = `${ID_PREFIX}${generateId()}-`;
  /** By the sub-agent's id, that of its newest call. Some providers use an id in every step. */
  private readonly callIds = new Map<string, string>();
  private callCount = 0;

  /** Return what the answer gets for a chunk. */
  convert(chunk: any): UIMessageChunk[] {
    if (isForApp(chunk)) return [chunk];
    if (chunk.type === "reset-step") return this.end();
    // Nobody can decide about a sub-agent's call, because the turn does not pause inside a call.
    const neverRuns = asksPerson(chunk) || chunk.type === "tool-output-denied";
    if (neverRuns) return this.convert(withoutResult(chunk.toolCallId));
    const isOpen = this.open.has(chunk);
    if (!(isOpen || beginsPart(chunk)) || chunk.type === "tool-approval-request") return [];
    this.open.note(chunk);

    // The SDK's reader takes a part's metadata from the last chunk that has any.
    const hasMetadata = beginsPart(chunk) || chunk.providerMetadata;
    const marked = hasMetadata && { providerMetadata: { ...chunk.providerMetadata, ...MARK } };
    const inner = { ...chunk, ...marked };
    if (chunk.id !== undefined) inner.id = this.prefix + chunk.id;
    if (chunk.toolCallId === undefined) return [inner];
    if ("output" in chunk) inner.output = asJson(chunk.output);
    if (!isOpen) this.callIds.set(chunk.toolCallId, this.prefix + ++this.callCount);
    inner.toolCallId = this.callIds.get(chunk.toolCallId);
    // A page neither runs such a call, nor sends a request because of its result.
    if (beginsPart(chunk)) inner.providerExecuted = true;
    return [inner];
  }

  /** Return the chunks that end all open parts. */
  end(): UIMessageChunk[] {
    const ends = [...this.open.textEnds(), ...[...this.open.calls].map(withoutResult)];
    return ends.flatMap((chunk) => this.convert(chunk));
  }
}

/** Whether a chunk has only the app's data. No model reads that, so it needs no wrapper. */
export function isForApp({ type }: UIMessageChunk): boolean {
  return type.startsWith("data-") || type === "message-metadata";
}

export function beginsPart(chunk: UIMessageChunk): boolean {
  const others = /^((text|reasoning)-start|tool-input-error|source-.+|(reasoning-)?file|custom)$/;
  return isCall(chunk) || others.test(chunk.type);
}

export function isInnerCall(id: string): boolean {
  return id.startsWith(ID_PREFIX);
}

/** Return an answer as it is stored. `name` sets its wrappers apart from those of other writers. */
export function withInnerWrapped(answer: UIMessage, name: string): UIMessage {
  const parts = answer.parts.map((part: any, index) => {
    const isInner =
      part.providerMetadata?.contextstore?.inner || isInnerCall(part.toolCallId ?? "");
    return isInner ? { type: WRAPPER, id: `${name}-${index}`, data: part } : part;
  });
  return { ...answer, parts };
}

/** Keep inner parts from making a message too large. The newest have the report, so they stay. */
export function withInnerFitted<MESSAGE extends UIMessage>(message: MESSAGE): MESSAGE {
  let freeBytes = STORED_BYTES_MAX;
  const fitted = (part: any) => {
    if (part.type !== WRAPPER) return part;
    const bytes = new TextEncoder().encode(JSON.stringify(part)).length;
    if (bytes > freeBytes) return { ...part, data: TOO_LARGE };
    freeBytes -= bytes;
    return part;
  };
  return { ...message, parts: message.parts.toReversed().map(fitted).reverse() };
}
