/** Makes up for what agent frameworks lose when they read and write the AI SDK's messages. */

import type { UIMessage, UIMessageChunk } from "ai";
import { reasonsIn } from "../endings.js";
import type { Refusal } from "../failures.js";
import { isCall, isResult } from "./open-parts.js";

/** The words of the SDK's `convertToModelMessages`, so that a request stays the same. */
const DENIED = "Tool call execution denied.";

/** The field of a `finish` chunk with the provider's own reasons. No page gets a symbol. */
export const RAW_REASONS = Symbol("rawReasons");

/**
 * Give a framework's stream the finish reason that its bridge has lost. Without it, an answer that
 * was cut or filtered would count as completed.
 *
 * @param lastResponse - Called at the stream's end. It returns the model's last response, its chunk
 *   with the finish reason, or LangChain's message.
 */
export function withFinishReason(
  chunks: ReadableStream<UIMessageChunk>,
  lastResponse: () => object | undefined,
): ReadableStream<UIMessageChunk> {
  // LangChain joins the reasons of a gateway that sends the same one in two chunks.
  const reasons = () =>
    reasonsIn(lastResponse() ?? {}).map((word) => word.replace(/^(.+)\1$/, "$1"));
  const transform = (chunk: UIMessageChunk, stream: TransformStreamDefaultController) =>
    stream.enqueue(chunk.type === "finish" ? { ...chunk, [RAW_REASONS]: reasons() } : chunk);
  return chunks.pipeThrough(new TransformStream({ transform }));
}

const ORDINARY_END = /stop|end_turn|complete|length|max_|tool|call|eos/i;

/** Return a reason from `withFinishReason` that may stand for a refusal, in the form of one. */
export function refusalAt(finish: UIMessageChunk): Refusal | undefined {
  const reasons: string[] = Reflect.get(finish, RAW_REASONS) ?? [];
  const unusual = reasons.find((reason) => !ORDINARY_END.test(reason));
  return unusual ? { status: 200, body: JSON.stringify({ finish_reason: unusual }) } : undefined;
}

/**
 * Begin a new step where a model speaks after it has got all its tools' results. A bridge that marks
 * none there, such as that of OpenAI's Agents SDK, would put the answer before those results.
 *
 * In a stream without any step, a call there begins one too, because each save has the whole step.
 * A framework that marks its steps may finish a call before the response has its next one.
 */
export function withStepStarts(chunks: ReadableStream<UIMessageChunk>): typeof chunks {
  const waiting = new Set<string>();
  /** The calls of the present step that have their results. */
  const ended = new Set<string>();
  let marksSteps = false;
  const transform = (chunk: any, stream: TransformStreamDefaultController<UIMessageChunk>) => {
    const speaks = chunk.type === "text-start" || chunk.type === "reasoning-start";
    const calls = isCall(chunk);
    // The SDK's reader would overwrite the earlier call that has this id.
    const mayBegin = speaks || (calls && (!marksSteps || ended.has(chunk.toolCallId)));
    if (mayBegin && ended.size && !waiting.size) {
      stream.enqueue({ type: "finish-step" });
      stream.enqueue({ type: "start-step" });
      ended.clear();
    }
    if (chunk.type === "start-step") ended.clear();
    marksSteps ||= chunk.type === "start-step";
    // A provider runs its own tools in the middle of one response.
    if (calls && !chunk.providerExecuted) waiting.add(chunk.toolCallId);
    if (isResult(chunk) && waiting.delete(chunk.toolCallId)) ended.add(chunk.toolCallId);
    stream.enqueue(chunk);
  };
  return chunks.pipeThrough(new TransformStream({ transform }));
}

/**
 * Remove the approval from each call that has ended. The model reads only its result, and Mastra drops
 * a call that has one. A provider needs the approvals of its own tools.
 */
export function withoutUsedApprovals(messages: UIMessage[]): UIMessage[] {
  const plain = (part: any) => {
    if (!part.approval || part.providerExecuted || !part.state.startsWith("output-")) return part;
    const { approval, ...call } = part;
    if (call.state !== "output-denied") return call;
    return { ...call, state: "output-error", errorText: approval.reason ?? DENIED };
  };
  return messages.map((message) => ({ ...message, parts: message.parts.map(plain) }));
}
