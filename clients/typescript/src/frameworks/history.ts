/** Reads a chat for a page that is loaded. */

import type { UIMessage } from "ai";
import type { Context, Page } from "../context.js";
import { checkOptions } from "../options.js";
import { forPage, marked, STORED } from "./forms.js";

/** Number of messages that are read at once. */
const PAGE = 500;

/** The field `stored` in the metadata of a message that `load` returns. */
export interface Stored {
  /** For `patchMessageMetadata`, `hide` and `eraseMessage`. */
  seq: number;
  /** The seqs of all its versions, oldest first, if it has several: for `switchBranch`. */
  siblings?: number[];
  /** It is hidden from the model, or cleared. */
  hidden?: true;
}

export interface LoadOptions {
  /** `reference` gives the path of each larger file instead of its content. */
  media?: "inline" | "reference";
}

/** All branches of a chat, as assistant-ui takes them. */
export interface Tree {
  /** The last message of the active branch. */
  headId: string | null;
  messages: { parentId: string | null; message: UIMessage }[];
}

/**
 * The newest `limit` messages of the active branch, for `useChat`. Their metadata has `stored`, and
 * what was patched, such as a rating. Erased messages are left out.
 */
export async function load(
  chat: Context,
  options: LoadOptions & { limit?: number } = {},
): Promise<UIMessage[]> {
  checkOptions(options, ["limit", "media"]);
  const { limit = 50, media } = options;
  const found: UIMessage[] = [];
  for (let beforeSeq: number | null | undefined; beforeSeq !== null && found.length < limit;) {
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
  return found;
}

/** The messages of all branches as `load` gives them, for `threadHistory`. */
export async function loadTree(chat: Context, options: LoadOptions = {}): Promise<Tree> {
  checkOptions(options, ["media"]);
  const { media } = options;
  const tree: Tree = { headId: null, messages: [] };
  /** By seq, the id of the last message that a page shows up to there. */
  const ids = new Map<number, string | null>();
  for (let afterSeq: number | null = 0; afterSeq !== null;) {
    const range = { afterSeq, limit: PAGE, branch: "all" } as const;
    // Only the stored form has the parents. It is read first, so the other one has all of its seqs.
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

function shown(page: Page<"ai-sdk">): UIMessage[] {
  return (page.messages as UIMessage[]).map((message, index) =>
    marked(forPage(message), { [STORED]: storedField(page, page.seqs[index]!) }),
  );
}

/** The field `stored` of a page's message. */
export function storedField({ siblings, hidden }: Omit<Page, "messages">, seq: number): Stored {
  const stored: Stored = { seq, ...(siblings[seq] && { siblings: siblings[seq] }) };
  if (hidden.includes(seq)) stored.hidden = true;
  return stored;
}
