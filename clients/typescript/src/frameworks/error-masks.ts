/** Lets only those words of an error reach a page that the app has marked for its user. */

import type { UIMessageChunk } from "ai";
import {
  type Failure,
  failureOf,
  FrameworkError,
  reasonForUser,
  refusalIn,
  verdictIn,
  wasMarked,
  type Withdrawn,
} from "../failures.js";

export const ANSWER_FAILED = "The answer has failed. Try again.";
/** What the model and the page read if a tool throws. */
export const TOOL_FAILED = "The call has failed with an error.";

interface Options {
  onError?: (error: unknown) => string;
  redactToolErrors?: boolean | undefined;
}

/** Masks the errors of one answer. */
export class ErrorMasks {
  /** Gets each verdict among the errors, wherever the app has thrown it. */
  onVerdict = (_: Withdrawn) => {};

  /** By each text that `onError` has returned, the newest error that it stands for. */
  private readonly errors = new Map<string, unknown>();
  /** What the SDK has said about invalid arguments. It repeats that as the call's result. */
  private readonly refusals = new Set<string>();

  constructor(private readonly app: Options) {}

  /** Return the words for an error. The app's own `onError` gets it, or else the log does. */
  readonly onError = (error: any): string => {
    error = this.noteVerdict(error) ?? error;
    const text = wasMarked(error?.message) ? error.message : this.wordsFor(error);
    this.errors.set(text, error);
    return text;
  };

  /** Report the verdict in an error or in its text, and return it, if there is one. */
  noteVerdict(error: unknown): Withdrawn | undefined {
    const verdict = verdictIn(error);
    if (verdict) this.onVerdict(verdict);
    return verdict;
  }

  /** Return a chunk without the text of a tool's exception. */
  masked(chunk: UIMessageChunk): UIMessageChunk {
    if ("errorText" in chunk) this.noteVerdict(chunk.errorText);
    if (chunk.type === "tool-input-error") this.refusals.add(chunk.errorText);
    // A provider needs the results of its own tools back as they were.
    if (chunk.type !== "tool-output-error" || chunk.providerExecuted) return chunk;
    const text = chunk.errorText;
    // The AI SDK 7.0 gives a tool's exception to `onError` too.
    if (text === ANSWER_FAILED) return { ...chunk, errorText: TOOL_FAILED };
    const isOwn = this.errors.has(text) || this.refusals.has(text);
    if (isOwn || wasMarked(text) || this.app.redactToolErrors === false) return chunk;
    if (this.app.onError) return { ...chunk, errorText: this.onError(new FrameworkError(text)) };
    console.error("contextstore: a tool has failed.", text);
    return { ...chunk, errorText: TOOL_FAILED };
  }

  /** Return why an answer has failed, from the text of its `error` chunk. */
  failureOf(errorText: string): Failure {
    const isKnown = this.errors.has(errorText);
    const text = isKnown ? errorText : this.onError(new FrameworkError(errorText));
    const error = this.errors.get(text);
    const hasOwnWords = this.app.onError || wasMarked(text) || !refusalIn(error);
    return failureOf(error, hasOwnWords ? text : undefined);
  }

  /** Return the provider's refusal behind the text of an `error` chunk, if there is one. */
  refusalOf(errorText: string): Failure["refusal"] {
    if (wasMarked(errorText)) return undefined;
    return refusalIn(this.errors.get(errorText) ?? new FrameworkError(errorText));
  }

  private wordsFor(error: unknown): string {
    try {
      if (this.app.onError) return this.app.onError(error) || ANSWER_FAILED;
    } catch (thrown) {
      console.error("contextstore: onError has failed.", thrown); // The turn still has to end.
    }
    console.error("contextstore: an answer has failed.", error);
    return reasonForUser(error) ?? ANSWER_FAILED;
  }
}
