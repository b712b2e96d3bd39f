/**
 * Finds a sub-agent's chunks in a stream that has its parent's too, as when a tool uses the writer
 * of the app's own `createUIMessageStream`.
 *
 * A step of the AI SDK ends after its results. So a message or a step that begins inside a step,
 * while a call has no result, is a sub-agent's.
 */

import type { UIMessageChunk } from "ai";
import { beginsPart, InnerStream, isForApp } from "./inner-parts.js";
import { asksPerson, isResult } from "./open-parts.js";

export class Nesting {
  /** Whether the parent has sent a chunk. */
  hasBegun = false;

  /** The parent's calls that may be running. */
  private readonly calls: Set<string>;
  /** The state of the parent's newest step. Approved calls run before the first. */
  private step: "none" | "open" | "finished" = "none";
  /** The sub-agents of that step, and the number of their open steps. */
  private inner: { stream: InnerStream; depth: number } | undefined;

  constructor(approvedIds: string[]) {
    this.calls = new Set(approvedIds);
  }

  /** Return the chunks of inner parts that come with a chunk, and whether it is the parent's. */
  read(chunk: UIMessageChunk): { inner: UIMessageChunk[]; isOwn: boolean } {
    if (isForApp(chunk)) return { inner: [], isOwn: true };
    const mayNest = this.hasBegun && this.calls.size && this.step !== "finished";
    if (mayNest && (chunk.type === "start" || chunk.type === "start-step")) {
      this.inner ??= { stream: new InnerStream(), depth: 0 };
    }
    const { inner } = this;
    if (inner && this.isInner(chunk, inner)) {
      if (chunk.type === "start-step") inner.depth++;
      if (chunk.type === "finish-step") inner.depth--;
      return { inner: inner.stream.convert(chunk), isOwn: false };
    }
    this.noteOwn(chunk);
    return { inner: chunk.type === "start-step" ? this.end() : [], isOwn: true };
  }

  /** Return the chunks that end all open inner parts. */
  end(): UIMessageChunk[] {
    const ends = this.inner?.stream.end() ?? [];
    this.inner = undefined;
    return ends;
  }

  /** The last chunks of a sub-agent may come after the result of its call. */
  private isInner(
    chunk: UIMessageChunk,
    { stream, depth }: NonNullable<Nesting["inner"]>,
  ): boolean {
    const isInCall = this.calls.size > 0 && this.step !== "finished";
    const isOwnId = "toolCallId" in chunk && this.calls.has(chunk.toolCallId);
    if (stream.open.has(chunk)) return depth > 0 || !isOwnId;
    if (beginsPart(chunk)) return isInCall && depth > 0;
    if (chunk.type === "finish") return this.step !== "finished";
    if (chunk.type === "finish-step") return isInCall ? depth > 0 : this.step !== "open";
    return isInCall && !isOwnId;
  }

  private noteOwn(chunk: any): void {
    this.hasBegun = true;
    if (chunk.type === "start-step") this.step = "open";
    if (chunk.type === "finish-step") this.step = "finished";
    if (chunk.type === "tool-input-available" && !chunk.providerExecuted) {
      this.calls.add(chunk.toolCallId);
    }
    if (isResult(chunk) || asksPerson(chunk)) this.calls.delete(chunk.toolCallId);
  }
}
