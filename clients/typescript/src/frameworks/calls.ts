/** Gets the window for one call of a model. `respond`, the AI SDK's loop and Mastra all use it. */

import type { MessageUsage } from "../api.js";
import type { Context } from "../context.js";
import type { Tools } from "../tools.js";
import type { Window } from "../window.js";

/** A system message, as the AI SDK and Mastra have it. */
export interface SystemMessage {
  content: string;
  providerOptions?: { anthropic?: { cacheControl?: unknown } };
}

/** What a framework sends to the model in addition to the messages. */
export interface ModelCall {
  model?: string;
  instructions?: string | SystemMessage | readonly SystemMessage[];
  tools?: Tools;
}

/** The messages that a run has added since the model's last call, in the AI SDK's model format. */
export interface Added {
  messages: readonly { role: string }[];
  /** The window of the last call, if there was one. */
  window?: { version: number };
  /** The token usage that the provider reported for the last call. */
  usage?: MessageUsage;
}

/**
 * Store the `added` messages, and return the window for the next call of the model. The window
 * leaves room for the call's tools, begins with its instructions, and has cache breakpoints.
 */
export function windowForCall<F extends "ai-sdk" | "ai-sdk-model">(
  chat: Context,
  format: F,
  call: ModelCall,
  added?: Added,
): Promise<Window<F>> {
  const context = withCall(chat, call);
  if (!added?.messages.length) return context.window(format);
  return context.step(format, withUsage(added), { format: "ai-sdk-model", window: added.window });
}

/** Store the messages that follow the last call of a run. */
export async function storeEnd(chat: Context, call: ModelCall, added: Added): Promise<void> {
  if (!added.messages.length) return;
  const options = { format: "ai-sdk-model", window: added.window } as const;
  await withCall(chat, call).append(withUsage(added), options);
}

/** Return the context with the call's model, instructions and tools, where the call has them. */
export function withCall(chat: Context, { model, instructions, tools }: ModelCall): Context {
  const blocks = [instructions ?? []].flat().map(toTextBlock);
  return chat.forCall({
    model,
    instructions: blocks.length ? blocks : undefined,
    tools: tools && Object.keys(tools).length ? tools : undefined,
  });
}

function toTextBlock(message: string | SystemMessage): object {
  if (typeof message === "string") return { type: "text", text: message };
  const cache_control = message.providerOptions?.anthropic?.cacheControl;
  return { type: "text", text: message.content, cache_control };
}

function withUsage({ messages, usage }: Added): object[] {
  const answer = usage && messages.findLast(({ role }) => role === "assistant");
  return messages.map((each) => (each === answer ? { ...each, usage } : each));
}
