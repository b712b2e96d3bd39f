// Runs recipes in TypeScript, as python_app.py does for Python.
//
// The setup and the recipe are modules. What the setup exports is global in the recipe, and so are:
//
// - `instructions`: the system prompt.
// - `definitions`: the tools, as objects with a `name`, a `description` and `parameters`.
// - `runTool(name, input)`: runs a tool, and returns its result.

import { createInterface } from "node:readline";

async function runJob(job) {
  for (const name of Object.keys(process.env)) delete process.env[name];
  Object.assign(process.env, job.environment);
  const tool_runs = [];
  const runTool = (name, input) => {
    const [first] = job.tools.find((tool) => tool.name === name).parameters.required;
    const key = `${name} ${input[first]}`;
    tool_runs.push(key);
    return job.results[key];
  };
  Object.assign(globalThis, { instructions: job.instructions, definitions: job.tools, runTool });
  try {
    Object.assign(globalThis, await import(job.setup));
    const { default: ask } = await import(job.code);
    for (const [number, question] of job.questions.entries()) {
      await ask(question, { id: `m-${number}`, role: "user", content: question });
    }
  } catch (error) {
    return { tool_runs, error: `${error.stack}\n${error}` };
  }
  return { tool_runs, error: "" };
}

console.log = console.info = () => {}; // Recipes print their answers.
for await (const line of createInterface({ input: process.stdin })) {
  const ended = [];
  for (const job of JSON.parse(line)) ended.push(await runJob(job));
  process.stdout.write(`${JSON.stringify(ended)}\n`);
}
process.exit(0);
