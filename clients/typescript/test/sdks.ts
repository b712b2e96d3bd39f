// The SDKs take windows, and the client takes what they return, without a cast. Only compiled.

import Anthropic from "@anthropic-ai/sdk";
import { GoogleGenAI } from "@google/genai";
import { convertToModelMessages, generateText, streamText, toUIMessageStream } from "ai";
import type { UIMessage } from "ai";
import OpenAI from "openai";

import { historyTools, historyToolSet, runHistoryTool, Store } from "contextstore-client";

const chat = new Store().context("chat-42");

export async function openai() {
  const client = new OpenAI();
  const window = await chat.window("openai");
  const answer = await client.chat.completions.create({ model: "gpt-5.2", ...window.request });
  await chat.append(answer, { window });
  await chat.append(answer.choices[0]!.message);

  const items = await chat.window("openai-responses");
  await chat.append(await client.responses.create({ model: "gpt-5.2", ...items.request }));
}

export async function anthropic() {
  const window = await chat.window("anthropic");
  const request = { model: "claude-opus-4-5", max_tokens: 1024, ...window.request };
  await chat.append(await new Anthropic().messages.create(request), { window });
}

export async function gemini() {
  const window = await chat.window("gemini");
  const request = { model: "gemini-3-pro", ...window.request };
  await chat.append(await new GoogleGenAI({}).models.generateContent(request));
}

export async function aiSdk(message: UIMessage) {
  const model = "openai/gpt-5.2";
  const window = await chat.window("ai-sdk-model");
  await chat.append(await generateText({ model, ...window.request }));

  const { messages } = await chat.window("ai-sdk");
  const result = streamText({ model, messages: await convertToModelMessages(messages) });
  return toUIMessageStream({
    stream: result.stream,
    originalMessages: [message],
    onEnd: async ({ responseMessage }) => {
      await chat.append(responseMessage);
    },
  });
}

export async function history() {
  const request = { model: "claude-opus-4-5", max_tokens: 1024, messages: [] };
  const answer = await new Anthropic().messages.create({
    ...request,
    tools: historyTools("anthropic"),
  });
  for (const block of answer.content) {
    if (block.type === "tool_use") await runHistoryTool(chat, block.name, block.input);
  }
  await generateText({ model: "openai/gpt-5.2", prompt: "Hi", tools: historyToolSet(chat) });
}
