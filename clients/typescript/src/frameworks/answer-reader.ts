/** Builds an answer from its chunks, with the AI SDK's own reader. */

import { generateId, readUIMessageStream, type UIMessage, type UIMessageChunk } from "ai";
import { without } from "./forms.js";
import { withInnerWrapped } from "./inner-parts.js";

/** How long to wait for chunks that are on their way, which need no network. */
const WAIT_MS = 5_000;
/** A temporary metadata field that carries the number of finished steps through the SDK's reader. */
const STEPS = "finishedSteps";

export class AnswerReader {
  /** The answer so far, as it is stored. */
  newest: UIMessage;
  /** The number of steps whose parts have all arrived in `newest`. */
  stepCount = 0;
  /** Whether the SDK has refused a chunk, and reads no further ones. */
  isInvalid = false;

  private chunks!: ReadableStreamDefaultController<UIMessageChunk>;
  private addedSteps = 0;
  private readonly reading: Promise<void>;
  /** Called when `newest` has changed, or the answer is aborted. */
  private readonly watchers = new Set<() => void>();

  constructor(
    first: UIMessage,
    private readonly signal: AbortSignal,
    private readonly onForm: (form: UIMessage) => void,
  ) {
    this.newest = first;
    this.reading = this.read(new ReadableStream({ start: (each) => void (this.chunks = each) }));
    signal.addEventListener("abort", () => this.watchers.forEach((watch) => watch()));
  }

  add(chunk: UIMessageChunk): void {
    if (this.isInvalid) return;
    this.chunks.enqueue({ ...chunk }); // The SDK keeps a data chunk as a part, and changes it later.
    if (chunk.type !== "finish-step") return;
    const messageMetadata = { [STEPS]: ++this.addedSteps };
    this.chunks.enqueue({ type: "message-metadata", messageMetadata });
  }

  /** Resolves when `newest` has all chunks. */
  close(): Promise<void> {
    this.chunks.close();
    return this.reading;
  }

  /** Wait until `newest` meets a condition. Returns false on timeout, or if the answer has ended. */
  until(condition: () => boolean): Promise<boolean> {
    return new Promise((resolve) => {
      const end = (isMet: boolean) => {
        clearTimeout(timer);
        this.watchers.delete(watch);
        resolve(isMet);
      };
      const watch = () => {
        if (this.signal.aborted) end(false);
        else if (condition()) end(true);
      };
      const timer = setTimeout(() => end(false), WAIT_MS);
      this.watchers.add(watch);
      watch();
    });
  }

  private async read(chunks: ReadableStream<UIMessageChunk>): Promise<void> {
    const onError = (error: unknown) => {
      console.error("contextstore: an answer has an invalid chunk.", error);
      this.isInvalid = true;
    };
    // The SDK cancels its input at an invalid chunk, and `add` and `close` would then throw.
    const stream = chunks.pipeThrough(new TransformStream(), { preventCancel: true });
    const [message, name] = [structuredClone(this.newest), generateId()];
    for await (const form of readUIMessageStream({ message, stream, onError })) {
      this.newest = withInnerWrapped(without(form, STEPS), name);
      this.stepCount = (form.metadata as any)?.[STEPS] ?? 0;
      this.onForm(this.newest);
      this.watchers.forEach((watch) => watch());
    }
  }
}
