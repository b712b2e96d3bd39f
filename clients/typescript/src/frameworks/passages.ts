/** Gets an app's passages for one answer into the form that the node takes. */

import type { Passage as Stored } from "../api.js";

/**
 * A text that your app has found for one answer. Only that answer's model reads it. With a `title`
 * or a `url`, pages get it as a source, without its text.
 */
export type Passage = string | (Omit<Stored, "id"> & { id?: string | number | null });

export type Passages =
  readonly Passage[] | ((question: string) => readonly Passage[] | Promise<readonly Passage[]>);

/** @param query - The text of the questions, or undefined if the answer has its passages. */
export async function findPassages(passages?: Passages, query?: string): Promise<Stored[]> {
  if (!passages || query === undefined) return [];
  const found = typeof passages === "function" ? await passages(query) : passages;
  if (!Array.isArray(found)) throw new TypeError("passages must be a list, or return one.");
  return found
    .map((each) =>
      typeof each === "string" ? { text: each } : { ...each, id: each.id?.toString() },
    )
    .filter(({ text }) => text !== "");
}
