/**
 * Keeps the node's draft equal to a growing UI message.
 *
 * The text of the newest part goes with the turn's heartbeats. Any other change needs a snapshot of
 * the whole message.
 */

import type { UIMessage } from "ai";
import { Unavailable } from "../errors.js";
import { type Step, type TurnCalls, type WindowRead, withoutHalf } from "../turn-calls.js";
import { storable } from "./forms.js";

/** The time between two snapshots for changes that can wait, such as data parts. */
const SAVE_MS = 2_000;
/** Each snapshot has the whole message, so the interval between them grows with its size. */
const SAVE_MS_PER_TOKEN = 0.2;
/** The fraction of that interval that applies to tool steps and new text parts. */
const URGENT_SHARE = 0.05;

/** Saves a streaming answer in the background, by calling `save` with an open message. */
export class Draft {
  /** The size of the last snapshot. */
  tokens = 0;

  /** The outline of the last snapshot, and the draft that has it. */
  private saved: { outline: string; seq: number };
  private savedAt = performance.now();
  private saveAt = Infinity;
  private timer: ReturnType<typeof setTimeout> | undefined;
  /** Counts the urgent changes. Until the node has them all, it cannot place the newest text. */
  private urgent = { made: 0, saved: 0 };
  /** The queue of snapshots, so that an old one never overwrites a newer one. */
  private work = Promise.resolve<Step | undefined>(undefined);
  private isClosed = false;

  constructor(
    private readonly turn: TurnCalls,
    private form: UIMessage,
    private readonly save: (message: object, fields: object, read?: WindowRead) => Promise<Step>,
  ) {
    this.saved = { outline: outlineOf(form), seq: turn.seq };
    // A turn that the node had wrongly given up comes back with an empty draft.
    turn.onReport = () => turn.seq !== this.saved.seq && this.update(this.form, true);
    turn.show(); // The user may stop a model that is still thinking.
  }

  /** Record the newest form of the answer, without waiting for the store. */
  update(form: UIMessage, isUrgent = hasNewStep(this.form, form)): void {
    this.form = form;
    if (this.isClosed) return;
    if (isUrgent) this.urgent.made++;
    const isBehind = this.urgent.saved < this.urgent.made;
    const part = newestText(form);
    if (isBehind || part < 0) this.turn.show("");
    else this.turn.show((form.parts[part] as { text: string }).text, part);
    const intervalMs = Math.max(SAVE_MS, this.tokens * SAVE_MS_PER_TOKEN);
    const at = this.savedAt + intervalMs * (isBehind ? URGENT_SHARE : 1);
    if (at >= this.saveAt) return;
    clearTimeout(this.timer);
    this.saveAt = at;
    this.timer = setTimeout(() => this.flush(), Math.max(0, at - performance.now()));
  }

  /** Save a snapshot now, if the node needs one or `fields` are to go with it. Never throws. */
  flush(fields?: object, read?: WindowRead): Promise<Step | undefined> {
    clearTimeout(this.timer);
    this.saveAt = -Infinity; // This snapshot will have the changes until it starts.
    return (this.work = this.work.then(() => this.saveNewest(fields, read)));
  }

  /** Whether the last snapshot has all of `form` except its newest text. */
  lacksOnlyText(form: UIMessage): boolean {
    return outlineOf(form) === this.saved.outline;
  }

  /** Stop saving in the background. Resolves when no snapshot is in flight. */
  async close(): Promise<void> {
    this.isClosed = true;
    clearTimeout(this.timer);
    await this.work;
  }

  private async saveNewest(fields?: object, read?: WindowRead): Promise<Step | undefined> {
    const { form, turn, urgent } = this;
    const [made, outline] = [urgent.made, outlineOf(form)];
    [this.savedAt, this.saveAt] = [performance.now(), Infinity];
    const hasNews = urgent.saved < made || outline !== this.saved.outline;
    if (this.isClosed || turn.state !== "running" || !(fields || hasNews)) return undefined;
    const parts = storable(form).parts.map((part: any) =>
      typeof part.text === "string" ? { ...part, text: withoutHalf(part.text) } : part,
    );
    try {
      const step = await this.save({ ...form, parts, open: true }, fields ?? {}, read);
      [this.saved, this.tokens] = [{ outline, seq: turn.seq }, step.token_estimate ?? 0];
      urgent.saved = made;
      this.update(this.form);
      return step;
    } catch (error) {
      // The user still gets the answer, and its last save may succeed.
      if (turn.state === "running") console.warn(`contextstore: A draft was not saved. ${error}`);
      if (error instanceof Unavailable) this.update(this.form);
      else this.isClosed = true;
      return undefined;
    }
  }
}

/** Whether a tool call has changed its state, or a text has begun or was taken back. */
function hasNewStep(before: UIMessage, form: UIMessage): boolean {
  const isNew = (part: any, index: number) => {
    const old: any = before.parts[index];
    if (part.toolCallId) return part.state !== "input-streaming" && part.state !== old?.state;
    return typeof part.text === "string" && part.type !== old?.type;
  };
  return form.parts.length < before.parts.length || form.parts.some(isNew);
}

/** The index of the text that goes with the heartbeats, or -1. */
function newestText({ parts }: UIMessage): number {
  return parts.findLastIndex(({ type }) => type === "text" || type === "reasoning");
}

/** Return as JSON what only a snapshot can tell the node. */
function outlineOf(form: UIMessage): string {
  const live = newestText(form);
  const parts = form.parts.filter(({ type }, index) => index !== live && type !== "step-start");
  return JSON.stringify([form.metadata, parts]);
}
