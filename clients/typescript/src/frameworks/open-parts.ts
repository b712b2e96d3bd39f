/** Tracks the parts that a stream of UI chunks has begun, and has not ended. */

import type { UIMessageChunk } from "ai";

/** The node has the same words, in `service/pages/ui_messages.py`. */
const NO_RESULT = "This call has ended without a result.";

export class OpenParts {
  /** The ids of the calls without a result. */
  readonly calls = new Set<string>();
  /** By kind and id, the chunk that would end each text and each reasoning. */
  private readonly texts = new Map<string, UIMessageChunk>();

  note(chunk: any): void {
    const [, kind, edge] = /^(text|reasoning)-(start|end)$/.exec(chunk.type) ?? [];
    const end = { type: `${kind}-end`, id: chunk.id } as UIMessageChunk;
    if (edge === "start") this.texts.set(keyOf(chunk), end);
    if (edge === "end") this.texts.delete(keyOf(chunk));
    if (isCall(chunk)) this.calls.add(chunk.toolCallId);
    if (isResult(chunk)) this.calls.delete(chunk.toolCallId);
    if (chunk.type === "reset-step") this.texts.clear();
  }

  /** Whether a chunk belongs to an open part. */
  has(chunk: any): boolean {
    return this.calls.has(chunk.toolCallId) || this.texts.has(keyOf(chunk));
  }

  /** Return the chunks that end all texts and all reasoning. */
  textEnds(): UIMessageChunk[] {
    return [...this.texts.values()];
  }
}

export function isCall({ type }: UIMessageChunk): boolean {
  return type === "tool-input-start" || type === "tool-input-available";
}

/** Whether a chunk ends its call. */
export function isResult(chunk: any): boolean {
  return /^tool-(output-|input-error)/.test(chunk.type) && !chunk.preliminary;
}

/** Whether a chunk says that its call does not run before a person's decision. */
export function asksPerson(chunk: UIMessageChunk): boolean {
  return chunk.type === "tool-approval-request" && !chunk.isAutomatic;
}

/** Return the chunk that ends a call which will get no result. */
export function withoutResult(toolCallId: string): UIMessageChunk {
  return { type: "tool-output-error", toolCallId, errorText: NO_RESULT };
}

function keyOf({ type, id }: any): string {
  return `${type.split("-")[0]} ${id}`;
}
