/** Gets an app's passages for one answer into the form that the node takes. */

import type { Passage as Stored } from "../api.js";
import { ContextStoreError, TooLarge } from "../errors.js";

/**
 * A text that your app has found for one answer. Only that answer's model reads it. With a `title`
 * or a `url`, pages get it as a source, without its text.
 */
export type Passage = string | (Omit<Stored, "id"> & { id?: string | number | null });

export type Passages =
  readonly Passage[] | ((question: string) => readonly Passage[] | Promise<readonly Passage[]>);

/** How many passages the node takes for one answer. */
const PASSAGES_MAX = 1_000;
/** How much of them to send. By default, a node takes requests of 4 MiB. */
const REQUEST_BYTES_MAX = 3 * 2 ** 20;

/** @param query - The text of the questions, or undefined if the answer has its passages. */
export async function findPassages(passages?: Passages, query?: string): Promise<Stored[]> {
  if (!passages || query === undefined) return [];
  const found = typeof passages === "function" ? await passages(query) : passages;
  if (!Array.isArray(found)) throw new TypeError("passages must be a list, or return one.");
  // One without the field is the app's mistake, which the node reports.
  return found.map(asJson).filter(({ text }) => text !== "" && text !== null);
}

/** Send the passages that fit into one request, in their order. The node fits them to all else. */
export async function sendPassages<T>(all: Stored[], send: (body: object) => Promise<T>) {
  for (let bytesMax = REQUEST_BYTES_MAX; ;) {
    let bytes = 0;
    const passages: Stored[] = [];
    for (const [index, passage] of all.slice(0, PASSAGES_MAX).entries()) {
      const size = new TextEncoder().encode(JSON.stringify(passage)).length;
      if (bytes + size > bytesMax) continue;
      bytes += size;
      // Its number stays the same, although an earlier one is left out.
      const isMoved = index > passages.length && !passage.id;
      passages.push(isMoved ? { ...passage, id: `${index + 1}` } : passage);
    }
    try {
      return await send({ passages });
    } catch (error) {
      // The node or a proxy has a lower limit.
      const isAboutBody = error instanceof ContextStoreError && error.details.field === "body";
      if (!bytes || !(error instanceof TooLarge || isAboutBody)) throw error;
      bytesMax = bytes / 2;
    }
  }
}

/** A database's row may have any type, such as `bigint`, and that must not cost the answer. */
function asJson(passage: Passage): Stored {
  if (typeof passage === "string") return { text: passage };
  const [id, title, url] = [passage.id, passage.title, passage.url].map((at) => at?.toString());
  const plain = (_: string, value: unknown) => (typeof value === "bigint" ? `${value}` : value);
  return JSON.parse(JSON.stringify({ ...passage, id, title, url }, plain));
}
