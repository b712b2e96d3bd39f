/**
 * The TypeScript side of framework_worker.py. It is copied into a folder that has the frameworks.
 * Its arguments are a framework and the module with its recipe.
 */

import { appendFileSync, readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { Store } from "contextstore-client";
import { respond } from "contextstore-client/ai-sdk";
import { windowProcessor } from "contextstore-client/mastra";
import { z } from "zod";

const [framework, recipe] = process.argv.slice(2);
const [model, instructions] = ["gpt-5.2", "You help people with their orders."];
const schema = z.object({ order: z.string() });
const task = z.object({ request: z.string() });
const description = "Takes an order.";
const note = (event) => appendFileSync(process.env.TOOL_LOG, `${event}\n`);

/** The signal of the newest answer. */
let signal;

/** A slow order waits until the test notes `go`, and is cut off by an abort. */
async function work(name, order) {
  note(`${name} ${order}`);
  const isHeld = () => !readFileSync(process.env.TOOL_LOG, "utf8").includes("go\n");
  while (order.startsWith("slow") && isHeld()) await sleep(10, undefined, { signal });
}

async function track({ order }) {
  await work("track", order);
  if (order === "broken") throw new Error("The password is hunter2.");
  return `${order} is in Oslo.`;
}

async function refund({ order }) {
  await work("refund", order);
  return `${order} is refunded.`;
}

const agents = {
  async langchain() {
    const { ChatOpenAI } = await import("@langchain/openai");
    const { createAgent, tool } = await import("langchain");
    const tools = [tool(track, { name: "track", description, schema })];
    const chatModel = new ChatOpenAI({ model, maxRetries: 0 });
    const inner = createAgent({ model: chatModel, tools });
    const run = async ({ request }) => (await inner.invoke({ messages: [request] })).messages.at(-1).text;
    const research = tool(run, { name: "research", description, schema: task });
    return createAgent({ model: chatModel, systemPrompt: instructions, tools: [...tools, research] });
  },
  async mastra() {
    const { Mastra } = await import("@mastra/core");
    const { Agent } = await import("@mastra/core/agent");
    const { InMemoryStore } = await import("@mastra/core/storage");
    const { createTool } = await import("@mastra/core/tools");
    const common = { description, inputSchema: schema };
    const tools = {
      track: createTool({ ...common, id: "track", execute: track }),
      refund: createTool({ ...common, id: "refund", execute: refund, requireApproval: true }),
    };
    const inner = new Agent({ id: "b", name: "B", model: `openai/${model}`, instructions, tools: { ...tools } });
    const execute = async ({ request }) => (await inner.stream(request)).text;
    tools.research = createTool({ id: "research", description, inputSchema: task, execute });
    const agent = new Agent({ id: "a", name: "A", model: `openai/${model}`, instructions, tools });
    const mastra = new Mastra({ agents: { agent }, storage: new InMemoryStore(), logger: false });
    return mastra.getAgent("agent");
  },
  async openai_agents() {
    const { Agent, run, setTracingDisabled, tool } = await import("@openai/agents");
    setTracingDisabled(true);
    const tools = [tool({ name: "track", description, parameters: schema, execute: track })];
    const inner = new Agent({ name: "Clerk", model, tools });
    const execute = async ({ request }) => (await run(inner, request)).finalOutput;
    const research = tool({ name: "research", description, parameters: task, execute });
    return new Agent({ name: "Support", model, instructions, tools: [...tools, research] });
  },
};

const agent = (globalThis.agent = await agents[framework]());
const { ask } = await import(recipe);
const store = new Store();

function withProcessor(chat) {
  const window = windowProcessor(chat);
  return { inputProcessors: [window], outputProcessors: [window], eagerToolExecution: false };
}

async function run(job) {
  if (framework === "openai_agents") {
    const { OpenAIProvider } = await import("@openai/agents");
    agent.model = job.completions ? await new OpenAIProvider({ useResponses: false }).getModel(model) : model;
  }
  const chat = store.context(job.chat, { model });
  if (job.approves === "stream") {
    const paused = await agent.stream("Refund!", withProcessor(chat));
    await paused.consumeStream();
    const resumed = await agent.approveToolCall({ runId: paused.runId, ...withProcessor(chat) });
    await resumed.consumeStream();
    return "";
  }
  if (job.approves) {
    const { runId } = await agent.generate("Refund!", withProcessor(chat));
    await agent.approveToolCallGenerate({ runId, ...withProcessor(chat) });
    return "";
  }
  const askTwice = ({ messages }) => agent.generate(messages, withProcessor(chat));
  const askOnce = (input) => ((signal = input.abortSignal), ask(input));
  try {
    const response = await respond(chat, { message: job.message }, job.twice ? askTwice : askOnce);
    return await response.text();
  } catch (error) {
    return String(error);
  }
}

console.log = console.error; // The output belongs to the outcomes.
for await (const line of createInterface({ input: process.stdin })) {
  process.stdout.write(`${JSON.stringify([await run(JSON.parse(line)[0])])}\n`);
}
process.exit();
