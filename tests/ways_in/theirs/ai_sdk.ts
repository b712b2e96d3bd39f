// The AI SDK's own pruning, as its page "Loop Control" shows it, with Claude's automatic caching.

import { generateText, isStepCount, pruneMessages } from "ai";

const settings = { model: "openai/gpt-5.2", budget: 100_000 };
let history = [];

function prepareStep({ messages }) {
  const isLong = JSON.stringify(messages).length / 4 > settings.budget;
  const pruning = { reasoning: "all", toolCalls: "before-last-3-messages" };
  history = isLong ? pruneMessages({ messages, ...pruning }) : messages;
  return { messages: history };
}

async function ask(question: string) {
  const { steps } = await generateText({
    model: settings.model,
    instructions,
    tools,
    messages: [...history, { role: "user", content: question }],
    providerOptions: { anthropic: { cacheControl: { type: "ephemeral" } } },
    stopWhen: isStepCount(50),
    prepareStep,
  });
  history = [...history, ...steps.at(-1).response.messages];
}
