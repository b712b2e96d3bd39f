/** The model, its instructions and its tools. */

import "server-only";
import { isStepCount, streamText, tool } from "ai";
import type { Settings } from "contextstore-client";
import type { ModelInput } from "contextstore-client/ai-sdk";
import { z } from "zod";
import { fakeModel } from "./fake-model";

const model = process.env.AI_GATEWAY_API_KEY ? "openai/gpt-5.2" : fakeModel;

/** The window fits a real model. That of the fake one is so small that you can watch it. */
export const settings: Settings = {
  ...(typeof model === "string" ? { model } : { budget: 2_000 }),
  instructions: "You help the customers of a shop. Be brief, and write Markdown.",
};

export const tools = {
  refund: tool({
    description: "Pay the price of an order back.",
    inputSchema: z.object({ order: z.string() }),
    execute: async ({ order }) => `${order} is paid back.`,
  }),
};

/** Ask the model, which gets the window of the chat. */
export function ask(window: ModelInput<typeof tools>) {
  return streamText({
    model,
    toolApproval: { refund: "user-approval" },
    stopWhen: isStepCount(5),
    ...window,
  });
}
