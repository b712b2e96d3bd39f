/** Gives the window to each step of the AI SDK's `generateText`, `streamText` and agents. */

import { asSchema, type ModelMessage, type PrepareStepFunction, type ToolSet } from "ai";
import type { Context } from "../context.js";
import { checkOptions } from "../options.js";
import { toolsAsJson } from "../tools.js";
import { type Added, type ModelCall, storeEnd, windowForCall } from "./calls.js";
import { type FinishedStep, withStep } from "./usage.js";

/** What the AI SDK passes to `prepareStep`, as far as the store needs it. */
export type Step = Pick<
  Parameters<PrepareStepFunction<ToolSet>>[0],
  | "model"
  | "stepNumber"
  | "initialInstructions"
  | "initialMessages"
  | "responseMessages"
  | "experimental_steeringMessages"
> & { steps: readonly FinishedStep[] };

/** The input of a step. Its instructions are among the messages, which have cache breakpoints. */
export interface StepInput {
  messages?: ModelMessage[];
  instructions?: Step["initialInstructions"];
}

/** The options of `generateText` or `streamText` that `withWindow` returns. */
export interface WindowHooks<TOOLS extends ToolSet> {
  tools?: TOOLS;
  /** Needed because a window has its system messages in `messages`. Yours go in `instructions`. */
  allowSystemInMessages: true;
  /** Stores the new messages, and returns the window. Your own `prepareStep` has to call it. */
  prepareStep: (step: Step) => Promise<StepInput>;
  /** Stores the last step. Your own `onEnd` has to call it. */
  onEnd: (end: Pick<Step, "steps" | "responseMessages">) => Promise<void>;
}

/**
 * Options for one call of `generateText` or `streamText`. They store its prompt and each step with
 * its usage, and give the model the window of the chat before every step.
 *
 *     await generateText({ model, instructions, prompt, ...withWindow(chat, { tools }) });
 *
 * @param chat - The context of the chat. It has the earlier messages, so pass only new ones.
 * @param options - `tools` are passed on to the model, and count against the budget.
 */
export function withWindow<TOOLS extends ToolSet = {}>(
  chat: Context,
  options: { tools?: TOOLS } = {},
): WindowHooks<TOOLS> {
  checkOptions(options, ["tools"]);
  const { tools } = options;
  let call: ModelCall = {};
  let window: Added["window"];
  let responseCount = 0;
  /** The prompt and the steering messages that are stored. The SDK may prepare a step twice. */
  let stored = new WeakSet<ModelMessage>();
  const responses = ({ steps, responseMessages }: Pick<Step, "steps" | "responseMessages">) => {
    const last = steps.at(-1);
    const messages = responseMessages.slice(responseCount);
    return { messages, window, usage: last && withStep(undefined, last) };
  };
  return {
    ...(tools && { tools }),
    allowSystemInMessages: true,
    async prepareStep(step) {
      // `allowSystemInMessages` turns off the SDK's own check, but messages may come from a
      // browser.
      if (step.initialMessages.some(({ role }) => role === "system")) {
        throw new TypeError("Pass system messages as `instructions`, not in `messages`.");
      }
      const { model, initialInstructions: instructions } = step;
      if (!step.stepNumber) [window, responseCount] = [undefined, 0];
      call = {
        model: typeof model === "string" ? model : model.modelId,
        instructions,
        tools: await definitionsOf(tools),
      };
      const isNew = (message: ModelMessage) => !stored.has(message);
      const prompt = step.initialMessages.filter(isNew);
      const steering = step.experimental_steeringMessages?.filter(isNew) ?? [];
      const added = responses(step);
      const messages = [...prompt, ...added.messages, ...steering];
      const next = await windowForCall(chat, "ai-sdk-model", call, { ...added, messages });
      for (const message of [...prompt, ...steering]) stored.add(message);
      [window, responseCount] = [next, step.responseMessages.length];
      return { messages: next.messages, instructions: [] };
    },
    onEnd(end) {
      stored = new WeakSet(); // An agent keeps these hooks, and may get the same message again.
      // The SDK ignores the errors of its callbacks.
      return storeEnd(chat, call, responses(end)).catch((error) =>
        console.error("contextstore: an answer was not stored.", error),
      );
    },
  };
}

/** Return the tools' definitions as JSON, whichever library made their schemas. */
export async function definitionsOf(tools: ToolSet = {}): Promise<Record<string, object>> {
  const definitions = {};
  for (const [name, tool] of Object.entries(tools)) {
    const schema: any = tool.inputSchema;
    // The same tools in the settings of a context must give the same JSON, or the window changes.
    const isReadable = tool.type === "provider" || schema?.["~standard"]?.jsonSchema;
    const inputSchema = isReadable ? schema : await asSchema(schema).jsonSchema;
    Object.assign(definitions, toolsAsJson({ [name]: { ...tool, inputSchema } }));
  }
  return definitions;
}
