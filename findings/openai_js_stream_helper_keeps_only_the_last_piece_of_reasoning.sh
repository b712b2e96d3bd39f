#!/usr/bin/env bash
# openai 7.74.1 for JavaScript: `chat.completions.stream` keeps only the last piece of a field that it
# does not know. DeepSeek, vLLM and llama.cpp stream their reasoning in `reasoning_content`. The final
# completion has that field, but only with its last word, and nothing reports the loss. An app that
# sends the message back with a tool's result gives the model that word as its whole reasoning.
#
# Installs the package into a temporary folder, runs it with a `fetch` that sends nothing, and fails
# if the output changes. Needs Node.js 20 or later and a package registry.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
npm install --prefix "$folder" --silent --no-audit --no-fund --ignore-scripts openai@7.74.1

cat > "$folder/stream.mjs" <<'JS'
import OpenAI from "openai";
import { VERSION } from "openai/version";

const thoughts = ["The moon", " is full", " today."].map((text) => ({ reasoning_content: text }));
const deltas = [{ role: "assistant" }, ...thoughts, { content: "At" }, { content: " noon." }];
const events = deltas.map((delta) => {
  const choice = { index: 0, delta, finish_reason: delta === deltas.at(-1) ? "stop" : null };
  const chunk = { id: "c", object: "chat.completion.chunk", created: 1, model: "m" };
  return `data: ${JSON.stringify({ ...chunk, choices: [choice] })}\n\n`;
});
const fetch = async () => new Response(`${events.join("")}data: [DONE]\n\n`);
const { completions } = new OpenAI({ apiKey: "none", fetch }).chat;
const stream = completions.stream({ model: "m", messages: [{ role: "user", content: "When?" }] });

let streamed = "";
for await (const { choices } of stream) streamed += choices[0].delta.reasoning_content ?? "";
const { message } = (await stream.finalChatCompletion()).choices[0];
console.log("openai", VERSION);
console.log("streamed reasoning:", JSON.stringify(streamed));
console.log("final reasoning:", JSON.stringify(message.reasoning_content));
console.log("final content:", JSON.stringify(message.content));
JS

expected='openai 7.74.1
streamed reasoning: "The moon is full today."
final reasoning: " today."
final content: "At noon."'
seen=$(node "$folder/stream.mjs" 2>&1 || true)
printf '%s\n' "$seen"
if [ "$seen" != "$expected" ]; then
  printf 'CHANGED. Seen before:\n%s\n' "$expected" >&2
  exit 1
fi
