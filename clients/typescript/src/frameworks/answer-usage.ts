/** Reads the usage of an answer from its stored messages. */

import type { MessageUsage } from "../api.js";
import type { Context } from "../context.js";
import type { TurnCalls } from "../turn-calls.js";

export interface AnswerUsage {
  /** The tokens of all its steps, and the last model. */
  usage: Omit<MessageUsage, "model"> & { model?: string };
  /** Whether the store has counted some of them, because the provider has reported none. */
  usageEstimated: boolean;
}

/** Add up the steps of a turn that has ended. */
export async function usageOf(turn: TurnCalls<Context>): Promise<AnswerUsage> {
  const steps = new Map(turn.billed);
  // After a stop or a withdrawal, the node may have closed the draft by itself.
  if (turn.lastSeq && !steps.has(turn.lastSeq)) {
    const read = {
      afterSeq: turn.lastSeq - 1,
      limit: 1,
      branch: "all",
      media: "reference",
    } as const;
    const page = await turn.context.page(read).catch(() => undefined); // The chat may be gone.
    for (const message of page?.messages ?? []) steps.set(message.seq, message);
  }
  const billed = [...steps.values()];
  const reports = billed.flatMap(({ usage }) => usage ?? []);
  const sum = (name: Exclude<keyof MessageUsage, "model">) =>
    reports.reduce((total, report) => total + report[name], 0);
  const usage = {
    model: reports.at(-1)?.model,
    input_tokens: sum("input_tokens"),
    output_tokens: sum("output_tokens"),
    cache_read_tokens: sum("cache_read_tokens"),
    cache_write_tokens: sum("cache_write_tokens"),
    reasoning_tokens: sum("reasoning_tokens"),
  };
  return { usage, usageEstimated: billed.some(({ metadata }) => metadata.usage_estimated) };
}
