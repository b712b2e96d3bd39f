/** Reads a chat's stored messages when a web page loads. */

import type { UIMessage } from "ai";
import type { ContextResponse } from "../api.js";
import type { Context, Page } from "../context.js";
import { NotFound } from "../errors.js";
import { checkOptions } from "../options.js";
import { forPage, marked, STORED } from "./forms.js";

/** Number of messages that are read at once. */
const PAGE = 500;
/** The default read timeout: short because a user is waiting, but enough for a leader election. */
export const TIMEOUT_MS = 5_000;

/** The field `stored` in the metadata of a message that `load` returns. */
export interface Stored {
  /**
   * The message's position in the history, for `patchMessageMetadata`, `hide` and `eraseMessage`.
   */
  seq: number;
  /** When it was written, in ISO 8601. For an answer, that is when it was last saved. */
  time: string;
  /**
   * The seqs of all versions of the message, oldest first, if it has several. See `switchBranch`.
   */
  siblings?: number[];
  /** Set if `hide` or `clear` has hidden the message from the model. */
  hidden?: true;
}

export interface LoadOptions {
  /** `reference` gives the path of each larger file instead of its content. */
  media?: "inline" | "reference";
  /** Milliseconds after which a read throws `Unavailable`, with all its retries; by default 5,000. */
  timeoutMs?: number;
}

/** All branches of a chat, as assistant-ui takes them. */
export interface Tree {
  /** The last message of the active branch. */
  headId: string | null;
  messages: { parentId: string | null; message: UIMessage }[];
}

/**
 * The newest `limit` messages of the active branch, for `useChat`. Their metadata has `stored`, and
 * what was patched, such as a rating. Erased messages are left out, and a deleted chat has none.
 *
 *     const older = await load(chat, { beforeSeq: messages[0].metadata.stored.seq });
 *
 * @throws `Unavailable` if the store does not respond within `timeoutMs`.
 */
export async function load<M extends UIMessage = UIMessage>(
  chat: Context,
  options: LoadOptions & { limit?: number; beforeSeq?: number } = {},
): Promise<M[]> {
  checkOptions(options, ["limit", "beforeSeq", "media", "timeoutMs"]);
  const { limit = 50, media, timeoutMs = TIMEOUT_MS } = options;
  chat = chat.within(timeoutMs);
  if (!(await isActive(chat))) return [];
  const found: UIMessage[] = [];
  let beforeSeq: number | null | undefined = options.beforeSeq;
  while (beforeSeq !== null && found.length < limit) {
    const count = Math.min(PAGE, limit - found.length);
    const page: Page<"ai-sdk"> = await chat.page({
      beforeSeq,
      limit: count,
      format: "ai-sdk",
      media,
    });
    found.unshift(...shown(page));
    beforeSeq = page.previous;
  }
  return found as M[];
}

/** The messages of all branches as `load` gives them, for `threadHistory`. */
export async function loadTree(chat: Context, options: LoadOptions = {}): Promise<Tree> {
  checkOptions(options, ["media", "timeoutMs"]);
  const { media, timeoutMs = TIMEOUT_MS } = options;
  chat = chat.within(timeoutMs);
  const tree: Tree = { headId: null, messages: [] };
  if (!(await isActive(chat))) return tree;
  /** Maps each seq to the id of the last displayed message at or before it on its branch. */
  const ids = new Map<number, string | null>();
  for (let afterSeq: number | null = 0; afterSeq !== null;) {
    const range = { afterSeq, limit: PAGE, branch: "all" } as const;
    // Only the format `parts` has the parents. It is read first, so the second read covers its
    // seqs.
    const stored: Page = await chat.page({ ...range, media: "reference" });
    const page = await chat.page({ ...range, format: "ai-sdk", media });
    const messages = shown(page);
    for (const { seq, parent = seq - 1 } of stored.messages) {
      let parentId = ids.get(parent) ?? null;
      for (const message of messages.filter((_, index) => page.seqs[index] === seq)) {
        tree.messages.push({ parentId, message });
        parentId = message.id;
      }
      ids.set(seq, parentId);
    }
    tree.headId = ids.get(stored.head_seq) ?? null;
    afterSeq = stored.next;
  }
  return tree;
}

/**
 * A chat's metadata, status and sizes, for example to check its owner. It is undefined if the chat
 * does not exist, or was purged.
 *
 * @throws `Unavailable` if the store does not respond within `timeoutMs`.
 */
export function loadInfo(
  chat: Context,
  options: Pick<LoadOptions, "timeoutMs"> = {},
): Promise<ContextResponse | undefined> {
  checkOptions(options, ["timeoutMs"]);
  return findChat(chat.within(options.timeoutMs ?? TIMEOUT_MS));
}

/** The state of a chat; undefined if it does not exist, or was purged. */
export function findChat(chat: Context): Promise<ContextResponse | undefined> {
  return chat.info().catch((error) => {
    if (!(error instanceof NotFound)) throw error;
    return undefined;
  });
}

/** Whether a chat exists and is not deleted. */
export async function isActive(chat: Context): Promise<boolean> {
  return (await findChat(chat))?.status === "active";
}

function shown(page: Page<"ai-sdk">): UIMessage[] {
  return (page.messages as UIMessage[]).map((message, index) =>
    marked(forPage(message), { [STORED]: storedField(page, page.seqs[index]!) }),
  );
}

/** Build a message's `metadata.stored`: its seq, time, versions, and whether it is hidden. */
export function storedField(
  { siblings, hidden, times }: Pick<Page, "siblings" | "hidden" | "times">,
  seq: number,
): Stored {
  const stored: Stored = {
    seq,
    time: times[seq]!,
    ...(siblings[seq] && { siblings: siblings[seq] }),
  };
  if (hidden.includes(seq)) stored.hidden = true;
  return stored;
}
