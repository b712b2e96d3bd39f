/** Makes the AI SDK ask for the approvals that a chat needs. The node knows which those are. */

import type { ToolSet } from "ai";
import type { Context } from "../context.js";

/** Return the tools whose own function decides about each call, for `may_need_approval`. */
export function judgedNames(tools: ToolSet = {}): string[] {
  return Object.keys(tools).filter((name) => typeof tools[name]!.needsApproval === "function");
}

/** Throw `TypeError` if a chat's settings ask for an approval that `respond` cannot enforce. */
export function checkSettings(chat: Context, tools: ToolSet = {}): void {
  const defined = chat.fields.tools ?? [];
  if (Array.isArray(defined)) return; // Only the node reads other SDKs' shapes. See `checkWindow`.
  refuse(Object.keys(defined).find((name) => defined[name].needsApproval && !tools[name]));
}

/** The approvals of one turn. */
export class Approvals {
  private judged: Promise<string[] | undefined> | undefined;

  /** @param names - The tools of which the node hands out no call undecided. */
  constructor(
    private readonly chat: Context,
    private readonly names: string[] = [],
  ) {}

  isNeededBy(name: string): boolean {
    return this.names.includes(storedName(name));
  }

  /** Throw `TypeError` if the window offers a tool that needs an approval, but is not in `tools`. */
  checkWindow(offered: object = {}, tools: ToolSet = {}): void {
    if (Object.keys(tools).length) return; // Then the window has just these.
    refuse(Object.keys(offered).find((name) => this.isNeededBy(name)));
  }

  /** Return the same tools, with `needsApproval` wherever the chat needs it. */
  applied<TOOLS extends ToolSet | undefined>(tools: TOOLS): TOOLS {
    const entries = Object.entries<object>(tools ?? {}).map(([name, tool]) => [
      name,
      this.isNeededBy(name) ? { ...tool, needsApproval: true } : tool,
    ]);
    return tools && Object.fromEntries(entries);
  }

  /** Whether the app's own rule may let a call of this tool run without a person's decision. */
  async mayWaive(name: string): Promise<boolean> {
    this.judged ??= this.chat.info().then(
      (info) => info.may_need_approval,
      () => undefined, // In doubt, the person is asked.
    );
    return Boolean((await this.judged)?.includes(storedName(name)));
  }
}

function refuse(lacking: string | undefined): void {
  if (lacking === undefined) return;
  throw new TypeError(
    `The chat's tool ${lacking} needs an approval, which respond can enforce only for its own ` +
      "`tools`. Give it the tool. If a framework runs it, use that framework's approvals instead.",
  );
}

/** The node names a tool with the characters that every provider accepts. */
function storedName(name: string): string {
  return name.replace(/[^\w-]/g, "_");
}
