/** What the store adds to a window: recalled messages, and identifiers and notes of evicted ones. */

import { useMessageAddress } from "../address.ts";
import type { Item, WindowResponse } from "../api.ts";
import { count, number } from "../words.ts";
import { isList } from "./ranges.ts";

interface Recalled {
  question_seq: number;
  seqs: number[];
  /** By id, the seqs that it quotes of other conversations. */
  other_contexts?: Record<string, number[]>;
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
  const blocks = messages.filter(recalledIn);
  return new Set(blocks.flatMap((block) => quotedIn("", block).map(String))).size;
}

/** The id of its conversation and the seq of each message in a block. */
function quotedIn(id: string, block: Item): [string, number][] {
  const { seqs, other_contexts } = recalledIn(block)!;
  const sources = [[id, seqs] as const, ...Object.entries(other_contexts ?? {})];
  return sources.flatMap(([source, own]) => own.map((seq): [string, number] => [source, seq]));
}

/** Stands before its question, as in the window. The text is the model's, so it is not rendered. */
export function RecalledBlock({ id, block }: { id: string; block: Item }) {
  const quoted = quotedIn(id, block);
  const others = Object.keys(recalledIn(block)!.other_contexts ?? {}).length;
  return (
    <details class="recalled-block">
      <summary>
        <b>Recalled for the next question:</b> {count(quoted.length, "earlier message")},{" "}
        {others > 0 && `with quotes of ${count(others, "other conversation")}, `}
        {count(block.token_count, "token")}
      </summary>
      <Quotes {...{ id, block }} />
    </details>
  );
}

function Quotes({ id, block }: { id: string; block: Item }) {
  const addressOf = useMessageAddress();
  return (
    <>
      <p class="quiet">
        The store added this to the window. It is not in the history. From{" "}
        {quotedIn(id, block).map(([source, seq]) => (
          <>
            <a href={addressOf(source, seq)}>
              {source !== id && `${source} `}#{number(seq)}
            </a>{" "}
          </>
        ))}
      </p>
      <pre tabIndex={0}>{textOf(block)}</pre>
    </>
  );
}

export function ProfileBlock({ id, window }: { id: string; window: WindowResponse }) {
  const block = blocksOf(window).get(0);
  if (!block) return null;
  return (
    <details class="setting">
      <summary>With the user's profile: {count(block.token_count, "token")}</summary>
      <Quotes {...{ id, block }} />
    </details>
  );
}

export function Listed({ window }: { window: WindowResponse }) {
  const lists = window.messages.filter(isList);
  if (!lists.length) return null;
  const kinds = ["identifiers", "notes"]
    .filter((kind) => lists.some((list) => list.metadata?.[kind]))
    .join(" and ");
  const tokens = lists.reduce((sum, list) => sum + list.token_count, 0);
  return (
    <details class="setting">
      <summary>
        With {kinds} from messages that have left: {count(tokens, "token")}
      </summary>
      <pre tabIndex={0}>{lists.map((list) => textOf(list)).join("\n\n")}</pre>
    </details>
  );
}
