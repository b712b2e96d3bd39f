// @ts-nocheck
// A page with the AI SDK's real chat class, for tests that need no React.

import * as ai from "ai";

export class Page extends ai.AbstractChat {
  /** @param route - Gets the posted body, or undefined for `resumeStream`. */
  constructor(route, { messages = [], ...options } = {}) {
    const state = {
      status: "ready",
      messages,
      pushMessage: (message) => (state.messages = [...state.messages, message]),
      popMessage: () => (state.messages = state.messages.slice(0, -1)),
      replaceMessage: (index, message) =>
        (state.messages = state.messages.with(index, structuredClone(message))),
      snapshot: (value) => structuredClone(value),
    };
    const fetch = (_, { body }) => route(body && JSON.parse(body));
    super({ state, transport: new ai.DefaultChatTransport({ fetch }), ...options });
  }
}

/** What a user sees of an answer: its texts, and each call with its result or its state. */
export function outline({ parts }) {
  const said = parts.filter(({ type }) => type !== "step-start");
  return said.map((part) => {
    if (ai.isToolUIPart(part)) {
      return `${ai.getToolName(part)}: ${part.errorText ?? part.output ?? part.state}`;
    }
    return part.state === "streaming" ? `${part.text}…` : (part.text ?? part.type);
  });
}
