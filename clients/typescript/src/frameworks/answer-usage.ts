/** Reads the usage of an answer from its stored messages. */

import type { MessageUsage } from "../api.js";
import type { Context } from "../context.js";
import type { TurnCalls } from "../turn-calls.js";

export interface AnswerUsage {
  /** The tokens of the steps that it has now, without broken attempts, and the last model. */
  usage: Omit<MessageUsage, "model"> & { model?: string };
  /** Whether the store has counted some of them, because the provider has reported none. */
  usageEstimated: boolean;
  /**
   * The same by the seq of each step. For a bill, keep the newest entry for each chat and seq,
   * because a retry reports the finished steps again.
   */
  usageBySeq: Record<number, MessageUsage>;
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
    const asApp = turn.context.forAnswer();
    asApp.checked = undefined; // A user's reads lack a withdrawn answer.
    const page = await asApp.page(read).catch(() => undefined); // The chat may be gone.
    for (const message of page?.messages ?? []) steps.set(message.seq, message);
  }
  const billed = [...steps.values()];
  const entries = [...steps].flatMap(([seq, { usage }]) => (usage ? [[seq, usage] as const] : []));
  const usageBySeq = Object.fromEntries(entries);
  const reports = Object.values(usageBySeq);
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
  const usageEstimated = billed.some(({ metadata }) => metadata.usage_estimated);
  return { usage, usageEstimated, usageBySeq };
}
