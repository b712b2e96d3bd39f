/** What became of the messages, in words. */

import type { Explained, Item, Message, WindowResponse } from "../api.ts";
import { isRecord } from "../gateway.ts";
import { number } from "../words.ts";

export interface Range {
  from: number;
  to: number;
  state: Explained["state"] | "later" | "left_out";
  messages: Message[];
  why: string;
  /** These messages as the window has them. */
  items: Item[];
  /** The messages that the model gets in place of the range. */
  summaries: Item[];
  /** What the window repeats of the messages that have left, up to this range. */
  excerpts?: Item;
  /** The version of the change. */
  version?: number;
  /** The question that they were recalled for. */
  question?: number;
}

const TITLES: Record<Range["state"], string> = {
  here: "The model gets these",
  shortened: "The model gets these without the middle of long texts",
  cleared: "The model gets these without old tool output",
  partial: "The model gets parts of these",
  summarized: "The model gets a summary instead",
  recalled: "The model gets these again, recalled",
  skipped: "The model does not get these",
  evicted: "The model does not get these",
  replaced: "The model does not get these",
  blank: "Nothing in it for a model",
  unknown: "The model does not get these",
  other_branch: "Not on the branch of this window",
  hidden: "The model does not get these",
  later: "Not written yet",
  left_out: "Not in this request",
};

const REASONS: Record<string, string> = {
  trigger: "The window had become full.",
  pause: "The prompt cache had expired in a pause, so it cost nothing to change the window.",
  limit: "The policy keeps a limited number of messages.",
  budget: "The window was over its budget.",
  items: "The window had too many messages.",
  bytes: "The window had too many bytes.",
  compact: "Your app replaced them.",
  rebuild: "The window was built again.",
  erasure: "A message was erased.",
  hide: "Messages were hidden or shown again.",
  pin: "A pinned message needed the room.",
  append: "A newer message took their place.",
  configuration: "The settings changed.",
  read: "The budget of this request has no room for them.",
};
const OUTCOMES: Record<string, string> = {
  trigger: "Earlier messages left to make room for new ones.",
  budget: "Earlier messages left.",
  items: "Earlier ones left.",
  bytes: "Earlier messages left.",
};

/**
 * Messages, divided by what became of them in the window. `isNow`: it is the present window, so
 * messages that came after it was read are in it.
 */
export function rangesOf(messages: Message[], window: WindowResponse, isNow: boolean): Range[] {
  const ranges: Range[] = [];
  // In a step's request, its own draft and the questions of other turns also count as blank.
  const states = (window.explanation ?? []).map((each) =>
    window.sent && each.state === "blank" ? { ...each, state: "left_out" as const } : each,
  );
  let index = 0;
  for (const message of messages) {
    if (isRecord(message)) continue;
    while (states[index] && states[index]!.to_seq < message.seq) index += 1;
    const found = states[index];
    const last = ranges.at(-1);
    const from = found?.from_seq ?? window.last_seq + 1;
    // Messages of other branches divide the ranges of the explanation, but are not on the page.
    const isAlike =
      found &&
      last?.state === found.state &&
      last.version === found.version &&
      last.why === whyOf(found);
    if (last && (last.from === from || isAlike || (isNow && !found && last.state === "here"))) {
      last.messages.push(message);
      last.to = Math.max(last.to, found?.to_seq ?? message.seq);
    } else {
      const state = found?.state ?? (isNow ? "here" : "later");
      const to = found?.to_seq ?? messages.at(-1)!.seq;
      const summaries = window.messages.filter(
        ({ seq, covers }) =>
          state !== "other_branch" &&
          seq === null &&
          covers &&
          covers[0]! <= to &&
          covers[1]! >= from,
      );
      const why = found ? whyOf(found) : "";
      const { version, question_seq: question } = found ?? {};
      ranges.push({
        from,
        to,
        state,
        version,
        question,
        why,
        summaries,
        items: [],
        messages: [message],
      });
    }
  }
  for (const range of ranges.filter(({ state }) => state === "other_branch")) {
    [range.from, range.to] = [range.messages[0]!.seq, range.messages.at(-1)!.seq];
  }
  for (const item of window.messages) {
    // Also messages that are not on the page.
    const { seq } = item;
    if (seq !== null) ranges.find(({ from, to }) => from <= seq && seq <= to)?.items.push(item);
  }
  const left = ranges.findLast(({ state }) => state === "evicted");
  if (left) left.excerpts = window.messages.findLast(isList);
  return ranges;
}

function whyOf({ state, reason = "" }: Pick<Range, "state"> & Pick<Explained, "reason">): string {
  if (state === "hidden") return "A user or your app has hidden or cleared this part.";
  if (state === "skipped") return "The policy leaves out such parts.";
  const why = REASONS[reason] ?? "";
  // Messages that were only cut have not left.
  return state in LACKS ? why : `${why} ${OUTCOMES[reason] ?? ""}`.trim();
}

/** Who asked for the summary of a range; empty if that was the app. */
export function askerOf({ state, summaries }: Range): string {
  const { policy, model } = (summaries[0]?.metadata?.summary ?? {}) as Record<string, unknown>;
  if (state !== "summarized" || typeof policy !== "string") return "";
  const writer = typeof model === "string" ? `the model “${model}”` : "its webhook";
  return `The policy “${policy}” asked ${writer} for it.`;
}

/** Whether an item repeats words or values of the messages that have left. */
export const isList = ({ seq, metadata }: Item) =>
  seq === null && Boolean(metadata?.identifiers || metadata?.notes);

export function titleOf({ excerpts, from, state, to }: Range): string {
  const title = excerpts ? "The model gets excerpts instead" : TITLES[state];
  return from === to ? title.replace("these", "this") : title;
}

/**
 * The number of messages on the branch of a window. Records of responses are blank, and the
 * answer that a request was made for does not count.
 */
export function branchLength(window: WindowResponse, hasRecords: boolean): number {
  const { explanation = [], last_seq, sent } = window;
  const others = explanation.filter(
    ({ state }) => state === "other_branch" || (hasRecords && state === "blank"),
  );
  const all = sent && sent.seq <= last_seq ? last_seq - 1 : last_seq;
  return others.reduce((left, { from_seq, to_seq }) => left - (to_seq - from_seq + 1), all);
}

const LACKS: Partial<Record<Range["state"], string>> = {
  partial: "some steps or other parts",
  shortened: "the middle of long texts",
  cleared: "old tool output or files",
};

/** What the messages in a window lack, such as "2 lack the middle of long texts". */
export function lacksOf({ explanation = [] }: WindowResponse): string[] {
  return Object.entries(LACKS).flatMap(([state, lack]) => {
    const found = explanation.filter((each) => each.state === state);
    const total = found.reduce((sum, { from_seq, to_seq }) => sum + to_seq - from_seq + 1, 0);
    return total ? [`${number(total)} ${total === 1 ? "lacks" : "lack"} ${lack}`] : [];
  });
}

/** By seq, the messages of a window that lack something. */
export function cutItems({ explanation = [], messages }: WindowResponse): Map<number, Item> {
  const lacking = explanation.filter(({ state }) => state in LACKS);
  const cut = messages.filter(
    ({ seq }) => seq && lacking.some(({ from_seq, to_seq }) => from_seq <= seq && seq <= to_seq),
  );
  return new Map(cut.map((item) => [item.seq!, item]));
}

/** Whether the model gets at least a part of these messages. */
export const isSeen = ({ state }: Range) =>
  ["here", "shortened", "cleared", "partial", "recalled"].includes(state);
