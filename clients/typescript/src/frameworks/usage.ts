/** Adds up the token usage of an answer's steps. */

import type { LanguageModelUsage } from "ai";
import type { MessageUsage } from "../api.js";

/** A step whose call of the model has ended. */
export interface FinishedStep {
  usage: LanguageModelUsage;
  response: { modelId: string };
  finishReason?: string;
  rawFinishReason?: string;
}

/** What the AI SDK knows when a model's response has ended, before it runs any tool. */
export interface EndedCall {
  usage: LanguageModelUsage;
  modelId: string;
}

/** Add a finished step's token usage to `usage`. The result names that step's model. */
export function withStep(usage: MessageUsage | undefined, step: FinishedStep): MessageUsage {
  const { inputTokens, outputTokens, inputTokenDetails, outputTokenDetails } = step.usage;
  const sum = (before = 0, added = 0) => before + added;
  return {
    model: step.response.modelId,
    input_tokens: sum(usage?.input_tokens, inputTokens),
    output_tokens: sum(usage?.output_tokens, outputTokens),
    cache_read_tokens: sum(usage?.cache_read_tokens, inputTokenDetails?.cacheReadTokens),
    cache_write_tokens: sum(usage?.cache_write_tokens, inputTokenDetails?.cacheWriteTokens),
    reasoning_tokens: sum(usage?.reasoning_tokens, outputTokenDetails?.reasoningTokens),
  };
}
