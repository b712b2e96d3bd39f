// Mastra's own token limiter, with Claude's automatic caching.

import { createOpenAI } from "@ai-sdk/openai";
import { Agent } from "@mastra/core/agent";
import { TokenLimiterProcessor } from "@mastra/core/processors";

// For a model that is only a name, Mastra would keep the URL of an earlier run.
const { model, budget } = { model: createOpenAI()("gpt-5.2"), budget: 100_000 };
const inputProcessors = [new TokenLimiterProcessor(budget)];
const agent = new Agent({
  id: "coder",
  name: "Coder",
  model,
  instructions,
  tools,
  inputProcessors,
});
const history = [];

async function ask(question: string) {
  history.push({ role: "user", content: question });
  const providerOptions = { anthropic: { cacheControl: { type: "ephemeral" } } };
  const answer = await agent.generate([...history], { maxSteps: 50, providerOptions });
  history.push(...answer.response.messages);
}
