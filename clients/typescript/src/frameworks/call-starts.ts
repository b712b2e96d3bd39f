/** Stores that a call starts, before its tool runs. */

import { getToolName, isToolUIPart } from "ai";
import { InvalidRequest } from "../errors.js";
import { ToolError } from "../failures.js";
import { warnOnce } from "../settings.js";
import type { TurnCalls } from "../turn-calls.js";
import type { AnswerReader } from "./answer-reader.js";
import type { Approvals } from "./approvals.js";
import type { Draft } from "./draft.js";
import { approvedIds, isWaiting } from "./forms.js";
import type { ToolRuns } from "./tool-runs.js";

/** The fields of a write that name calls. The node checks the approvals of those in `start`. */
type Named = Record<"start" | "running", string[]>;

export class CallStarts {
  /** The calls that want to start, and the request that they share. */
  private starting: { named: Named; saved: Promise<unknown> } | undefined;
  /** The calls that the node has just refused, until their `start` has learned that. */
  private readonly refused = new Set<string>();

  /** @param betweenSteps - Called before the first calls of a step start. It may end the answer. */
  constructor(
    private readonly turn: TurnCalls,
    private readonly reader: AnswerReader,
    private readonly draft: Draft,
    private readonly runs: ToolRuns,
    private readonly approvals: Approvals,
    private readonly betweenSteps: () => void,
  ) {}

  /** Tell the node of the approved calls that will run unguarded, as soon as the app is called. */
  async startApproved(): Promise<void> {
    const { newest } = this.reader;
    const unguarded = this.runs.unguardedIds(newest);
    const ids = approvedIds(newest).filter((id) => unguarded.includes(id));
    if (!ids.length || this.signal.aborted) return;
    this.failUnless(await this.draft.flush({}));
    if (!this.signal.aborted) for (const id of ids) this.runs.unguarded.start(id);
  }

  /**
   * Get the node's word that a call may run. Returns false if a person has to decide first, and
   * throws if the answer has ended.
   */
  async start(id: string): Promise<boolean> {
    if (await this.reader.until(() => Boolean(this.readyCall(id)))) {
      const field = await this.fieldFor(id);
      if (!field) return false;
      // The calls of a step start together, so they share one save.
      const shared = (this.starting ??= { named: { start: [], running: [] }, saved: this.save() });
      shared.named[field].push(id);
      this.failUnless(await shared.saved);
      if (this.runs.declined.has(id))
        throw new ToolError("This call was not run, because its model has declined.");
      if (this.refused.delete(id) && !this.signal.aborted) return false;
    } else if (!this.signal.aborted) {
      warnOnce("A tool runs unrecorded, because respond does not get the model's stream.");
      await this.turn.confirm();
    }
    this.signal.throwIfAborted();
    return true;
  }

  /** Make a write. Repeat it without the calls that are declined, or now need an approval. */
  async withoutRefused<T>(
    fields: Partial<Named>,
    write: (fields: object) => Promise<T>,
  ): Promise<T> {
    try {
      return await write(fields);
    } catch (error) {
      const { undecided = [], declined = [] } =
        error instanceof InvalidRequest ? error.details : {};
      const start = fields.start?.filter((id) => ![...undecided, ...declined].includes(id));
      if (start?.length === fields.start?.length) throw error;
      for (const id of undecided) this.refused.add(id);
      for (const id of declined) this.runs.declined.add(id);
      return this.withoutRefused({ ...fields, start }, write);
    }
  }

  private get signal(): AbortSignal {
    return this.turn.stopping.signal;
  }

  private readyCall(id: string) {
    const calls = this.reader.newest.parts.filter(isToolUIPart).filter(isWaiting);
    return calls.find((part) => part.toolCallId === id && part.state !== "input-streaming");
  }

  /** The SDK's option `toolApproval` has priority over `needsApproval`, and may let a call pass. */
  private async fieldFor(id: string): Promise<keyof Named | undefined> {
    const name = getToolName(this.readyCall(id)!);
    const isApproved = () => approvedIds(this.reader.newest).includes(id);
    if (!this.approvals.isNeededBy(name) || isApproved()) return "start";
    if (await this.approvals.mayWaive(name)) return "running";
    // The chunk of an automatic approval may have been on its way.
    return isApproved() ? "start" : undefined;
  }

  private async save(): Promise<unknown> {
    await new Promise((resolve) => setTimeout(resolve));
    const { named } = this.starting!;
    this.starting = undefined;
    if (!this.runs.isRunningIn(this.reader.newest)) this.betweenSteps();
    if (this.signal.aborted) return undefined;
    // The SDK runs tools only after a response that has ended well.
    return this.draft.flush({ ...named, finish_reason: "tool_calls" });
  }

  private failUnless(isSaved: unknown): void {
    if (isSaved || this.signal.aborted) return;
    this.turn.fail(new Error("A tool was not run, because its call could not be stored."));
  }
}
