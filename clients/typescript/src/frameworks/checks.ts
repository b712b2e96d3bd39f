/** Gives the messages that the node lists to an app's guard, and reports its verdicts. */

import type { Message, UncheckedMessage } from "../api.js";
import { failureOf, verdictIn, type Withdrawn } from "../failures.js";
import type { Step, TurnCalls } from "../turn-calls.js";
import { findPassages, type Passages } from "./passages.js";

/** How often a turn asks for a window that the node was too busy to send. */
const WINDOW_TRIES = 3;

/** A message that a user has sent, as a guard gets it. */
export interface UserMessage extends Pick<Message, "parts" | "seq" | "id" | "metadata"> {
  /** Its text parts, each on a line. */
  text: string;
}

export type Guard = (message: UserMessage) => void | PromiseLike<void>;

/** Makes one of the turn's writes. It resolves to undefined if the answer has ended. */
type Write = (body: object) => Promise<Step | undefined>;

/** The functions of one call of `respond` that may reject a user's message. */
export class Checks {
  constructor(
    private readonly turn: TurnCalls,
    private readonly app: { guard?: Guard; passages?: Passages },
  ) {}

  /** Whether the guard passes a user's text that is not stored yet. */
  async passes(text: string): Promise<boolean> {
    const message = { parts: [{ type: "text", text }], seq: 0, metadata: {} };
    return !(await this.verdictOn({
      check: "guard",
      text,
      message,
    } as unknown as UncheckedMessage));
  }

  /** Check the messages that a response has listed. The passes go with the next write. */
  private async check({ unchecked = [] }: Step, write: Write): Promise<void> {
    const rejected = new Set<number>();
    for (const listed of unchecked) {
      if (this.turn.stopping.signal.aborted) return;
      const { key, message } = listed;
      if (rejected.has(message.seq)) continue;
      const verdict = await this.verdictOn(listed);
      if (!verdict) {
        this.turn.passed.push(key);
        continue;
      }
      rejected.add(message.seq);
      const step = await write({ reject: { key, reason: failureOf(verdict).error } });
      if (!step && !this.turn.stopping.signal.aborted)
        throw new Error("The store has not taken a rejection.");
    }
  }

  /**
   * Return the window of a response, once all that it would have was checked. It is undefined if
   * the answer has ended. `read` is a write that asks for the window.
   */
  async window(step: Step | undefined, write: Write, read: Write): Promise<Step["window"]> {
    for (let tries = 0; step && !step.window; step = await read({})) {
      tries = step.unchecked?.length ? 0 : tries + 1;
      await this.check(step, write);
      if (this.turn.stopping.signal.aborted) return undefined;
      if (tries > WINDOW_TRIES) throw new Error("The store has no window for the answer's step.");
    }
    return step?.window;
  }

  private async verdictOn(listed: UncheckedMessage): Promise<Withdrawn | undefined> {
    const { text, message } = listed;
    const { parts, seq, id, metadata } = message;
    try {
      if (listed.check === "passages") return void (await findPassages(this.app.passages, text));
      const result = await this.app.guard!({ text, parts, seq, id, metadata });
      // A guard that returns its verdict would otherwise let everything pass.
      if (result === undefined || result === null) return undefined;
    } catch (error) {
      const verdict = verdictIn(error);
      if (verdict) return verdict;
      throw error;
    }
    throw new TypeError(
      "A guard throws Rejected to refuse a message, and otherwise returns nothing.",
    );
  }
}
