#!/usr/bin/env bash
# ai 7.1.5 with @ai-sdk/google 4.0.137: a conversation in which Claude searched the web goes on with
# Gemini. The package sends Claude's search as a call of an ordinary function, and leaves out its
# result. Gemini's API refuses a call without a result. The only warning is about something else:
# that the call has no signature of Gemini's.
#
# Installs the packages into a temporary folder, runs them with a `fetch` that sends nothing, and
# fails if the output changes. Needs Node.js 22 or later and a package index.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
npm install --silent --no-audit --no-fund --ignore-scripts ai@7.1.5 @ai-sdk/google@4.0.137

cat > switch.mjs <<'JAVASCRIPT'
import { readFileSync } from 'node:fs'
import { createGoogle } from '@ai-sdk/google'
import { convertToModelMessages, generateText } from 'ai'

const text = (text) => ({ type: 'text', text })
const search = {
  type: 'tool-web_search',
  toolCallId: 'srvtoolu_1',
  state: 'output-available',
  providerExecuted: true,
  input: { query: 'weather in Lisbon' },
  output: [
    {
      type: 'web_search_result',
      url: 'https://example.com',
      title: 'Weather',
      pageAge: null,
      encryptedContent: 'eA==',
    },
  ],
}
const messages = [
  { id: '1', role: 'user', parts: [text('Is it warm in Lisbon?')] },
  { id: '2', role: 'assistant', parts: [{ type: 'step-start' }, search, text('Yes.')] },
  { id: '3', role: 'user', parts: [text('And in Porto?')] },
]

globalThis.AI_SDK_LOG_WARNINGS = false
for (const name of ['ai', '@ai-sdk/google']) {
  console.log(name, JSON.parse(readFileSync(`node_modules/${name}/package.json`)).version)
}
const fetch = async (_, { body }) => {
  for (const { role, parts } of JSON.parse(body).contents) {
    console.log(role, parts.map((part) => Object.keys(part)[0]).join(', '))
  }
  const content = { role: 'model', parts: [text('Yes.')] }
  return Response.json({ candidates: [{ content, finishReason: 'STOP' }] })
}
const model = createGoogle({ apiKey: 'none', fetch })('gemini-3.8-flash')
await generateText({ model, messages: await convertToModelMessages(messages) })
JAVASCRIPT

expected='ai 7.1.5
@ai-sdk/google 4.0.137
user text
model functionCall, text
user text'
seen=$("${NODE:-node}" switch.mjs)
printf '%s\n' "$seen"
if [ "$seen" != "$expected" ]; then
  printf 'CHANGED. Seen before:\n%s\n' "$expected" >&2
  exit 1
fi
