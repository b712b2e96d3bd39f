/**
 * A processor that gives Mastra's agents the window of a context:
 *
 *     const window = windowProcessor(chat);
 *     await agent.generate(question, { inputProcessors: [window], outputProcessors: [window] });
 *
 * This module does not import Mastra. Source: @mastra/core 1.85.0, `processors/index.d.ts`.
 */

import type { MessageUsage } from "../api.js";
import type { Context } from "../context.js";
import { NotFound } from "../errors.js";
import { type Added, type ModelCall, storeEnd, windowForCall } from "./calls.js";

/** The progress of one run. Mastra keeps it in the `state` of the request. */
interface Run {
  call: ModelCall;
  window?: Added["window"];
  /** The number of the run's messages that are stored, without the instructions. */
  storedCount: number;
}

/** Mastra's `Processor`, as far as `windowProcessor` implements it. */
export interface WindowProcessor {
  id: "contextstore";
  processInputStep(step: any): undefined;
  processLLMRequest(request: any): Promise<{ prompt: any[] }>;
  processOutputResult(output: any): Promise<any>;
}

/**
 * A processor that stores the input of a run and each step with its usage, and gives the model the
 * window of the chat before every call. Pass it as the last of the `inputProcessors`, and as one of
 * the `outputProcessors`, which stores the last step.
 *
 * @param chat - The context of the chat. It has the earlier messages, so the agent needs no memory.
 */
export function windowProcessor(chat: Context): WindowProcessor {
  return {
    id: "contextstore",
    // Only this hook gets the tools.
    processInputStep({ state, tools = {}, activeTools }) {
      const active = Object.entries<any>(tools)
        .filter(([name]) => activeTools?.includes(name) ?? true)
        .map(([name, tool]) => [name, toDefinition(tool)]);
      runIn(state).call.tools = Object.fromEntries(active);
    },
    async processLLMRequest({ state, prompt, model, steps }) {
      const run = runIn(state);
      const { instructions, messages } = split(prompt);
      if (!run.window) {
        await checkNoTurn(chat);
        // After an approval, Mastra resumes the run without our state. Its last response is new.
        if (steps.length) run.storedCount = messages.findLastIndex(isByModel);
      }
      run.call = { ...run.call, model: model.modelId, instructions };
      const window = await windowForCall(
        chat,
        "ai-sdk-model",
        run.call,
        added(run, messages, steps),
      );
      [run.window, run.storedCount] = [{ version: window.version }, messages.length];
      return { prompt: window.messages.map((each) => toPrompt(each, model.specificationVersion)) };
    },
    async processOutputResult({ state, messageList, result }) {
      const run = runIn(state);
      if (!run.window) {
        if (!result.steps.length || result.finishReason === "error") return messageList;
        throw new TypeError("Pass windowProcessor in inputProcessors too.");
      }
      const { messages } = split(await messageList.get.all.aiV5.llmPrompt());
      await storeEnd(chat, run.call, added(run, messages, result.steps));
      run.storedCount = messages.length;
      return messageList;
    },
  };
}

/** Throw if a turn is running, as inside `respond`, because its writer stores the messages. */
async function checkNoTurn(chat: Context): Promise<void> {
  const info = await chat.info().catch((error) => {
    if (!(error instanceof NotFound)) throw error;
  });
  if (info?.turn?.state !== "running") return;
  throw new TypeError(
    "respond stores the messages of this chat itself, so windowProcessor would store them twice. " +
      "Remove the processor, and give your agent the messages that respond passes to its callback.",
  );
}

function isByModel({ role }: { role: string }): boolean {
  return role === "assistant";
}

function runIn(state: { run?: Run }): Run {
  return (state.run ??= { call: {}, storedCount: 0 });
}

/** The system messages at the start of a prompt, and the messages after them. */
function split(prompt: any[]) {
  const found = prompt.findIndex(({ role }) => role !== "system");
  const start = found < 0 ? prompt.length : found;
  return { instructions: prompt.slice(0, start), messages: prompt.slice(start) };
}

function added({ window, storedCount }: Run, messages: any[], steps: any[]): Added {
  const last = steps.at(-1);
  return { messages: messages.slice(storedCount), window, usage: last?.usage && usageOf(last) };
}

function usageOf({ usage, response }: any): MessageUsage {
  return {
    model: response?.modelId || undefined,
    input_tokens: usage.inputTokens ?? 0,
    output_tokens: usage.outputTokens ?? 0,
    cache_read_tokens: usage.cachedInputTokens ?? 0,
    cache_write_tokens: usage.cacheCreationInputTokens ?? 0,
    reasoning_tokens: usage.reasoningTokens ?? 0,
  };
}

function toDefinition({ type, id, args, description, parameters, inputSchema }: any): object {
  if (type?.startsWith("provider")) return { type: "provider", id, args: args ?? {} };
  return { description, inputSchema: parameters ?? inputSchema };
}

/**
 * Convert a message to a provider's prompt format. The AI SDK would, but Mastra skips that step.
 */
function toPrompt(message: any, version: string): object {
  const { role, content } = message;
  if (role === "system") return message;
  if (typeof content === "string")
    return { ...message, content: [{ type: "text", text: content }] };
  return { ...message, content: content.map((part: any) => toPromptPart(part, version)) };
}

function toPromptPart(part: any, version: string): object {
  if (part.type === "image" || part.type === "file") {
    const { image, data = image, ...others } = part;
    const base64 = data.replace(/^data:[^,]*;base64,/, "");
    return { ...others, type: "file", data: base64.includes(":") ? new URL(data) : base64 };
  }
  // Mastra converts the media of version 2 for version 4.
  if (part.output?.type !== "content" || version === "v3") return part;
  const value = part.output.value.map((each: any) =>
    /^(file|image)-data$/.test(each.type) ? { ...each, type: "media" } : each,
  );
  return { ...part, output: { ...part.output, value } };
}
