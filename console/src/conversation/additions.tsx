/** What the store adds to a window: recalled messages, and identifiers and notes of evicted ones. */

import { addressOf } from "../address.ts";
import type { Item, WindowResponse } from "../api.ts";
import { count, number } from "../words.ts";

interface Recalled {
  question_seq: number;
  seqs: number[];
}

const recalledIn = ({ seq, metadata }: Item) =>
  seq === null ? (metadata?.recalled as Recalled | undefined) : undefined;

const textOf = ({ parts }: Item) => parts.map((part) => part.text).join("\n");

/** The recalled blocks of a window, by the seq of their question. */
export function blocksOf({ messages }: WindowResponse): Map<number, Item> {
  const blocks = messages.filter(recalledIn);
  return new Map(blocks.map((block) => [recalledIn(block)!.question_seq, block]));
}

/** The number of messages that the model gets only in recalled blocks. */
export function recalledCount({ messages }: WindowResponse): number {
  return new Set(messages.flatMap((item) => recalledIn(item)?.seqs ?? [])).size;
}

/** Stands before its question, as in the window. The text is the model's, so it is not rendered. */
export function RecalledBlock({ id, block }: { id: string; block: Item }) {
  const { seqs } = recalledIn(block)!;
  return (
    <details class="recalled-block">
      <summary>
        <b>Recalled for the next question:</b> {count(seqs.length, "earlier message")},{" "}
        {count(block.token_count, "token")}
      </summary>
      <p class="quiet">
        The store added this to the window. It is not in the history. From{" "}
        {seqs.map((seq) => (
          <>
            <a href={addressOf({ id, message: seq })}>#{number(seq)}</a>{" "}
          </>
        ))}
      </p>
      <pre tabIndex={0}>{textOf(block)}</pre>
    </details>
  );
}

export function Listed({ window }: { window: WindowResponse }) {
  const list = window.messages.find(
    ({ seq, metadata }) => seq === null && (metadata?.identifiers || metadata?.notes),
  );
  if (!list) return null;
  const kinds = ["identifiers", "notes"].filter((kind) => list.metadata?.[kind]).join(" and ");
  return (
    <details class="setting">
      <summary>
        With {kinds} from messages that have left: {count(list.token_count, "token")}
      </summary>
      <pre tabIndex={0}>{textOf(list)}</pre>
    </details>
  );
}
