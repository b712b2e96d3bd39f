/** Gets an app's passages for one answer into the form that the node takes. */

import type { Passage as Stored } from "../api.js";

/**
 * A text that your app has found for one answer. Only that answer's model reads it. With a `title`
 * or a `url`, pages get it as a source, without its text.
 */
export type Passage = string | (Omit<Stored, "id"> & { id?: string | number | null });

export type Passages =
  readonly Passage[] | ((question: string) => readonly Passage[] | Promise<readonly Passage[]>);

/** How many passages the node takes for one answer. */
export const PASSAGES_MAX = 1_000;

/** @param query - The text of the questions, or undefined if the answer has its passages. */
export async function findPassages(passages?: Passages, query?: string): Promise<Stored[]> {
  if (!passages || query === undefined) return [];
  const found = typeof passages === "function" ? await passages(query) : passages;
  if (!Array.isArray(found)) throw new TypeError("passages must be a list, or return one.");
  // One without the field is the app's mistake, which the node reports.
  return found.map(asJson).filter(({ text }) => text !== "" && text !== null);
}

/** A database's row may have any type, such as `bigint`, and that must not cost the answer. */
function asJson(passage: Passage): Stored {
  if (typeof passage === "string") return { text: passage };
  const [id, title, url] = [passage.id, passage.title, passage.url].map((at) => at?.toString());
  const plain = (_: string, value: unknown) => (typeof value === "bigint" ? `${value}` : value);
  return JSON.parse(JSON.stringify({ ...passage, id, title, url }, plain));
}
