// As long_chat.py, for the AI SDK.
import { openai } from "@ai-sdk/openai";
import { generateText, jsonSchema, stepCountIs, streamText, tool } from "ai";

const [mode, model, ...questions] = process.argv.slice(3);
const weather = tool({
  description: "The weather in a city.",
  inputSchema: jsonSchema({
    type: "object",
    properties: { city: { type: "string" } },
  }),
  execute: async ({ city }) => `Rain in ${city}`,
});
const options = {};
if (mode === "conversation") {
  const headers = { authorization: `Bearer ${process.env.OPENAI_API_KEY}` };
  const url = `${process.env.OPENAI_BASE_URL}/conversations`;
  options.conversation = (
    await (await fetch(url, { method: "POST", headers })).json()
  ).id;
}

const messages = [];
const answers = [];
for (const [number, question] of questions.entries()) {
  if (mode === "conversation") messages.length = 0;
  messages.push({ role: "user", content: question });
  const result = await (number % 2 ? streamText : generateText)({
    model: openai(model),
    messages,
    tools: { weather },
    stopWhen: stepCountIs(3),
    providerOptions: {
      openai: { ...options, instructions: "Answer in one short sentence." },
    },
  });
  answers.push(await result.text);
  messages.push(...(await result.responseMessages));
}
console.log(JSON.stringify(answers));
