/** Explains why a provider's prompt cache has served little of a chat. */

import type { ContextResponse } from "./api.ts";
import { percent, short } from "./words.ts";

/** The cached share of a chat's input and its likely cause, from the usage that was reported. */
export function describePoorCache({ usage }: Pick<ContextResponse, "usage">): string {
  const used = Object.entries(usage).filter(([, each]) => each.input_tokens);
  const sum = (name: "input_tokens" | "cache_read_tokens" | "cache_write_tokens") =>
    used.reduce((total, [, each]) => total + each[name], 0);
  const [input, read] = [sum("input_tokens"), sum("cache_read_tokens")];
  const models = used.map(([model]) => model);
  const cause = likelyCause(models, input, read, sum("cache_write_tokens"));
  return `${percent(read, input)} of ${short(input)} input tokens. Likely cause: ${cause}.`;
}

function likelyCause(models: string[], input: number, read: number, written: number): string {
  // Claude caches only up to a breakpoint, so input that is neither read nor written follows the
  // last one.
  if (models.every((model) => /claude/i.test(model)) && 2 * (read + written) < input) {
    return read + written
      ? "the last cache breakpoint is far from the end of the requests"
      : "no cache breakpoints reach the model";
  }
  if (!read) {
    const reasons = "the instructions or tools change with every call";
    return written
      ? `${reasons}, or the cache expires between calls`
      : `${reasons}, or the provider reports no cache`;
  }
  if (models.length > 1) return "the chat changes models, and each has its own cache";
  return "earlier messages change often, as with a small budget, or the cache expires between calls";
}
