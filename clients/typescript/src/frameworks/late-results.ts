/** Catches the results of tools that finish after a stop, which the AI SDK no longer streams. */

import type { ToolSet, UIMessage } from "ai";
import type { TurnCalls } from "../turn-calls.js";
import { isWaiting } from "./forms.js";

/** Watches the calls of an answer's tools. */
export class LateResults {
  /** By call id, the fields that a result gives to its part. None if the tool has thrown. */
  private readonly calls = new Map<string, Promise<object | undefined>>();

  /** Return the same tools, whose results are noted here. None of them starts after a stop. */
  watch<TOOLS extends ToolSet>(tools: TOOLS, turn: TurnCalls): TOOLS {
    const watched = Object.entries(tools).map(([name, tool]) => {
      // The SDK awaits this hook. `execute` cannot wait, as it may have to return a generator.
      const onInputAvailable = async (options: any) => {
        await Promise.all([turn.confirm(), tool.onInputAvailable?.(options)]);
      };
      const execute = (input: unknown, options: { toolCallId: string }) => {
        turn.stopping.signal.throwIfAborted();
        const result = (tool as any).execute(input, options);
        if (!(result instanceof Promise)) return result;
        const toFields = (output: unknown) => ({
          state: "output-available",
          output: output ?? null,
        });
        this.calls.set(
          options.toolCallId,
          result.then(toFields, () => undefined),
        );
        return result;
      };
      return [name, tool.execute ? { ...tool, onInputAvailable, execute } : tool];
    });
    return Object.fromEntries(watched);
  }

  /** Whether a tool of this answer has begun, and the answer lacks its result. */
  areDue(answer: UIMessage): boolean {
    return answer.parts.some((part) => this.resultOf(part));
  }

  /** Wait for those tools, and return the answer with their results. */
  async added(answer: UIMessage): Promise<UIMessage> {
    const parts = answer.parts.map(async (part) => ({ ...part, ...(await this.resultOf(part)) }));
    return { ...answer, parts: await Promise.all(parts) };
  }

  private resultOf(part: any): Promise<object | undefined> | undefined {
    return isWaiting(part) ? this.calls.get(part.toolCallId) : undefined;
  }
}
