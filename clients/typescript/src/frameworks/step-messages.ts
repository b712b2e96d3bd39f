/**
 * Splits a growing UI message into the messages that the node stores: one for each finished step,
 * and the draft. Each save has the whole draft, so a step that stayed there would be written again
 * and again. The node joins the messages for pages.
 */

import type { UIMessage } from "ai";
import { isWaiting, storable } from "./forms.js";

type Part = UIMessage["parts"][number];

export class StepMessages {
  /** The index of the draft's first part. All before it are stored for good. */
  private start = 0;
  /** By index, the JSON of each stored data part that a later step may update. */
  private readonly data = new Map<number, string>();

  /** @param id - The id of the node's draft, if that is known. */
  constructor(private id: string | undefined) {}

  /**
   * Return the index up to which the draft's parts are finished steps, or 0 if it has none.
   *
   * @param isBetweenSteps - Whether the model is about to be called again. Otherwise a step counts
   *   only once the next has output, because the last one has to get the answer's ending.
   */
  finishedEnd({ parts }: UIMessage, isBetweenSteps: boolean): number {
    const isStart = ({ type }: Part) => type === "step-start";
    const end = isBetweenSteps ? parts.length : parts.findLastIndex(isStart);
    const finished = parts.slice(this.start, Math.max(0, end));
    const goesOn = isBetweenSteps || parts.slice(end).some(isOutput);
    return goesOn && finished.some(isOutput) && !finished.some(isOpen) ? end : 0;
  }

  /** Return what is not stored for good, up to the index `end`, as one message. */
  rest(form: UIMessage, end?: number): UIMessage {
    const updated = [...this.data]
      .filter(([index, json]) => JSON.stringify(form.parts[index]) !== json)
      .map(([index]) => form.parts[index]!);
    // The updates come last, so that each text keeps its index.
    return withParts(form, [...form.parts.slice(this.start, end), ...updated], this.id);
  }

  /** Return the draft that follows if the parts before `end` are stored. */
  after(form: UIMessage, end: number): UIMessage {
    return withParts(form, form.parts.slice(end), undefined);
  }

  /** The parts of the draft, at the indexes that they have in the node. */
  draftParts({ parts }: UIMessage): Part[] {
    return parts.slice(this.start);
  }

  /** Note that the node has stored `rest(form, end)` for good. */
  noteStored({ parts }: UIMessage, end: number): void {
    for (const [index, part] of parts.slice(0, end).entries()) {
      const isUpdatable = part.type.startsWith("data-") && "id" in part && part.id !== undefined;
      if (isUpdatable) this.data.set(index, JSON.stringify(part));
    }
    this.start = end;
    this.id = undefined; // An id names one stored message. Pages know an answer by its first.
  }
}

function withParts(form: UIMessage, parts: Part[], id: string | undefined): UIMessage {
  return storable({ ...form, id, parts } as UIMessage);
}

function isOutput(part: Part): boolean {
  return "toolCallId" in part || ("text" in part && Boolean(part.text));
}

/** Whether later chunks may still change a part. */
function isOpen(part: Part): boolean {
  return isWaiting(part) || ("state" in part && part.state === "streaming");
}
