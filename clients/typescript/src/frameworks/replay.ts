/** Turns snapshots of a growing message into the chunks from which `useChat` rebuilds it. */

import {
  type DynamicToolUIPart,
  getToolName,
  isToolUIPart,
  type ReasoningUIPart,
  type TextUIPart,
  type ToolUIPart,
  type UIMessage,
  type UIMessageChunk,
} from "ai";
import type { Ending } from "../endings.js";

const ERRORS: Partial<Record<Ending, string>> = {
  failed: "The answer has failed. Try again.",
  abandoned: "The server that wrote this answer has stopped. Try again.",
};

/** The chunk that tells a page how an answer has ended. Pages ignore the chunk `abort`. */
export function lastChunk(ending: Ending): UIMessageChunk {
  if (ERRORS[ending]) return { type: "error", errorText: ERRORS[ending] };
  if (ending === "stopped") return { type: "finish", finishReason: "interrupted" };
  return { type: "finish", finishReason: ending === "length" ? "length" : undefined };
}

/** Whether the snapshot `form` has less of a text than the browser already shows. */
export function isBehind(form: UIMessage, shown: UIMessage): boolean {
  return form.parts.some((part: any, index) => {
    const { text } = (shown.parts[index] ?? {}) as TextUIPart;
    return text?.length > part.text?.length && text.startsWith(part.text);
  });
}

/**
 * Yield the chunks that bring a browser from the snapshot `before`, if any, to the new snapshot.
 */
export function* chunksBetween(
  before: UIMessage | undefined,
  { id, metadata, parts }: UIMessage,
): Generator<UIMessageChunk> {
  if (!before) yield { type: "start", messageId: id };
  if (metadata && JSON.stringify(before?.metadata) !== JSON.stringify(metadata)) {
    yield { type: "message-metadata", messageMetadata: metadata };
  }
  let shown = before?.parts ?? [];
  const stepStart = shown.findLastIndex((part) => part?.type === "step-start") + 1;
  if (shown.some((old, index) => index >= stepStart && !hasGrown(old, parts[index]))) {
    yield { type: "reset-step" }; // The step was tried again, or its last seconds were lost.
    shown = shown.slice(0, stepStart);
  }
  for (const [index, part] of parts.entries()) {
    const found = shown[index];
    const old: any = found?.type === part.type ? found : undefined;
    if (JSON.stringify(old) === JSON.stringify(part)) continue;
    if (part.type === "text" || part.type === "reasoning") {
      yield* textChunks((part as ReasoningUIPart).id ?? `${index}`, old, part);
    } else if (isToolUIPart(part)) {
      yield* toolChunks(old, part);
    } else if (part.type === "step-start") {
      yield { type: "start-step" };
    } else {
      yield part as UIMessageChunk; // Files, sources and data are the same in both.
    }
  }
}

function hasGrown(old: any, part: any): boolean {
  const isSame = old?.type === part?.type && old?.toolCallId === part?.toolCallId;
  return isSame && (part?.text ?? "").startsWith(old?.text ?? "");
}

function* textChunks(
  id: string,
  old: TextUIPart | ReasoningUIPart | undefined,
  { type, text, state, ...others }: TextUIPart | ReasoningUIPart,
): Generator<UIMessageChunk> {
  if (old && old.state !== "streaming") return; // A page takes no more of a part that has ended.
  if (!old) yield { type: `${type}-start`, id, providerMetadata: others.providerMetadata };
  yield { type: `${type}-delta`, id, delta: text.slice(old?.text.length ?? 0) };
  if (state !== "streaming") yield { ...others, type: `${type}-end`, id };
}

function* toolChunks(
  before: ToolUIPart | DynamicToolUIPart | undefined,
  part: ToolUIPart | DynamicToolUIPart,
): Generator<UIMessageChunk> {
  const old = before?.state === "input-streaming" ? undefined : before;
  if (old?.state === part.state && !(old as any).preliminary) return;
  const { toolCallId, approval, providerExecuted, input, title, toolMetadata } = part;
  const common = {
    toolCallId,
    providerExecuted,
    toolMetadata,
    dynamic: part.type === "dynamic-tool",
  };
  const call = {
    ...common,
    toolName: getToolName(part),
    title,
    providerMetadata: part.callProviderMetadata,
  };
  if (part.state === "input-streaming") {
    if (!before) yield { type: "tool-input-start", ...call }; // The input comes when it is complete.
  } else if (!old && part.state === "output-available") {
    // `tool-input-available` would run a tool of the browser again.
    yield { type: "tool-input-start", ...call };
    yield { type: "tool-input-delta", toolCallId, inputTextDelta: JSON.stringify(input) ?? "" };
  } else if (!old && part.state === "output-error") {
    yield { type: "tool-input-error", ...call, input, errorText: part.errorText };
  } else if (!old) {
    yield { type: "tool-input-available", ...call, input };
  }
  if (approval && !old?.approval) {
    const { id: approvalId, descriptor, requestReason: reason, ...request } = approval;
    const { inputSchemaInput, isAutomatic, signature } = request;
    yield {
      type: "tool-approval-request",
      toolCallId,
      approvalId,
      reason,
      isAutomatic,
      signature,
      approvalDescriptor: descriptor,
      ...("inputSchemaInput" in request && { inputSchemaInput }),
    };
  }
  if (approval?.approved !== undefined && old?.approval?.approved === undefined) {
    const { id: approvalId, approved, reason } = approval;
    yield { type: "tool-approval-response", approvalId, approved, reason };
  }
  if (part.state === "output-available") {
    const { output, preliminary, resultProviderMetadata: providerMetadata } = part;
    yield { type: "tool-output-available", ...common, output, preliminary, providerMetadata };
  } else if (part.state === "output-error") {
    yield { type: "tool-output-error", ...common, errorText: part.errorText };
  } else if (part.state === "output-denied") {
    yield { type: "tool-output-denied", toolCallId };
  }
}
