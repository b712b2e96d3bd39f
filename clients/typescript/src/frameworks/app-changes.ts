/** Keeps what an app has done to the `messages` of its first step, such as adding a passage. */

import { isDeepEqualData, type ModelMessage } from "ai";

export class AppChanges {
  /** The messages as the app got them. */
  private readonly given: ModelMessage[];

  constructor(messages: ModelMessage[]) {
    this.given = messages.map((message) => copied(message)); // The app may change them in place.
  }

  /** Return a later step's `window`, with the changes that have led to the messages `own`. */
  applied(window: ModelMessage[], own: ModelMessage[]): ModelMessage[] {
    if (isDeepEqualData(own, this.given)) return window;
    const [oldPrompt, given] = splitPrompt(this.given);
    const [prompt, messages] = splitPrompt(window);
    const [ownPrompt, changed] = splitPrompt(own);
    // The store gets the SDK's `instructions` only at the first step.
    const hasNewPrompt = prompt.length !== oldPrompt.length || !beginsWith(prompt, oldPrompt);
    const added = ownPrompt.filter((each) => !oldPrompt.some((old) => isSame(old, each)));
    return [
      ...(hasNewPrompt ? [...prompt, ...added] : ownPrompt),
      ...withChanges(messages, given, changed),
    ];
  }
}

function withChanges(window: ModelMessage[], given: ModelMessage[], changed: ModelMessage[]) {
  const differing = given.findIndex((each, index) => !isDeepEqualData(each, changed[index]));
  const kept = differing < 0 ? given.length : differing;
  if (beginsWith(window, given)) {
    return [...window.slice(0, kept), ...changed.slice(kept), ...window.slice(given.length)];
  }
  // After a compaction or an approval, only the question is sure to be in both windows.
  const question = given.findLastIndex(isUsers);
  const found = window.findLastIndex((each) => question >= 0 && isSame(each, given[question]!));
  const place = found < 0 ? window.findLastIndex(isUsers) : found;
  const steps = changed.filter((each) => each.role === "assistant" || each.role === "tool");
  const oldSteps = new Set<ModelMessage>(steps.slice(steps.length - (given.length - question - 1)));
  const own = changed.filter((each) => !oldSteps.has(each));
  // A note may quote what the app has taken out of the history, so that stays as the app left it.
  const start = kept < question ? own : [...window.slice(0, place), ...own.slice(question)];
  return [...start, ...window.slice(place + 1)];
}

function splitPrompt(messages: ModelMessage[]): [ModelMessage[], ModelMessage[]] {
  const end = messages.findIndex(({ role }) => role !== "system");
  return end < 0 ? [messages, []] : [messages.slice(0, end), messages.slice(end)];
}

function isUsers({ role }: ModelMessage): boolean {
  return role === "user";
}

function beginsWith(messages: ModelMessage[], start: ModelMessage[]): boolean {
  return start.length <= messages.length && start.every((each, at) => isSame(each, messages[at]!));
}

/** Cache breakpoints do not count, because they move from step to step. */
function isSame(one: ModelMessage, other: ModelMessage): boolean {
  const unmarked = { providerOptions: undefined };
  return isDeepEqualData(copied(one, unmarked), copied(other, unmarked));
}

function copied(message: any, fields: object = {}): ModelMessage {
  const { content } = message;
  const copy = (part: object) => ({ ...part, ...fields });
  return { ...copy(message), content: Array.isArray(content) ? content.map(copy) : content } as any;
}
