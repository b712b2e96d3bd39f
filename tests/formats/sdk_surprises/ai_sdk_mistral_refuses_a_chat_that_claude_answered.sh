#!/usr/bin/env bash
# ai 7.1.5 with @ai-sdk/anthropic 4.0.119 and @ai-sdk/mistral 4.0.93: a chat in which Claude answered
# cannot go on with Mistral. A streamed answer of Claude gets a part `custom` with the id and the
# usage of the message. The package for Mistral throws an error when it meets such a part. Those for
# OpenAI and Google ignore it.
#
# Installs the packages into a temporary folder, runs them with a `fetch` that sends nothing, and
# fails if the output changes. Needs Node.js 22 or later and a package index.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
npm install --silent --no-audit --no-fund --ignore-scripts \
  ai@7.1.5 @ai-sdk/anthropic@4.0.119 @ai-sdk/mistral@4.0.93

cat > switch.mjs <<'JAVASCRIPT'
import { readFileSync } from 'node:fs'
import { createAnthropic } from '@ai-sdk/anthropic'
import { createMistral } from '@ai-sdk/mistral'
import { convertToModelMessages, generateText, readUIMessageStream, streamText } from 'ai'
import { toUIMessageStream } from 'ai'

globalThis.AI_SDK_LOG_WARNINGS = false
for (const name of ['ai', '@ai-sdk/anthropic', '@ai-sdk/mistral']) {
  console.log(name, JSON.parse(readFileSync(`node_modules/${name}/package.json`)).version)
}

// An answer of Claude, as its API streams it.
const usage = { input_tokens: 9, output_tokens: 1 }
const message = { id: 'msg_1', type: 'message', role: 'assistant', model: 'claude-opus-5-5' }
const events = [
  { type: 'message_start', message: { ...message, content: [], stop_reason: null, usage } },
  { type: 'content_block_start', index: 0, content_block: { type: 'text', text: '' } },
  { type: 'content_block_delta', index: 0, delta: { type: 'text_delta', text: 'Yes.' } },
  { type: 'content_block_stop', index: 0 },
  { type: 'message_delta', delta: { stop_reason: 'end_turn', stop_sequence: null }, usage },
  { type: 'message_stop' },
]
const lines = events.map((event) => `event: ${event.type}\ndata: ${JSON.stringify(event)}\n\n`)
const claude = createAnthropic({
  apiKey: 'none',
  fetch: async () =>
    new Response(lines.join(''), { headers: { 'Content-Type': 'text/event-stream' } }),
})('claude-opus-5-5')

const ask = (id, text) => ({ id, role: 'user', parts: [{ type: 'text', text }] })
const messages = [ask('1', 'Is it warm in Lisbon?')]
const { stream } = streamText({ model: claude, messages: await convertToModelMessages(messages) })
for await (const answer of readUIMessageStream({ stream: toUIMessageStream({ stream }) })) {
  messages[1] = answer
}
console.log('Claude:', messages[1].parts.map((part) => part.kind ?? part.type).join(', '))

messages.push(ask('3', 'And in Porto?'))
const fetch = async () => { throw new Error('a request was sent') }
const mistral = createMistral({ apiKey: 'none', fetch })('mistral-large-latest')
try {
  const prompt = await convertToModelMessages(messages)
  await generateText({ model: mistral, messages: prompt, maxRetries: 0 })
} catch (error) {
  console.log('Mistral:', error.message)
}
JAVASCRIPT

expected='ai 7.1.5
@ai-sdk/anthropic 4.0.119
@ai-sdk/mistral 4.0.93
Claude: step-start, anthropic.message_start, text
Mistral: Unsupported content type in assistant message: custom'
seen=$("${NODE:-node}" switch.mjs)
printf '%s\n' "$seen"
if [ "$seen" != "$expected" ]; then
  printf 'CHANGED. Seen before:\n%s\n' "$expected" >&2
  exit 1
fi
