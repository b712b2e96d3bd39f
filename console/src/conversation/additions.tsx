/** What the store adds to a window: passages, recalled messages, identifiers and notes. */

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

const passagesIn = ({ seq, metadata }: Item) =>
  seq === null ? (metadata?.passages as { question_seq: number; count: number }) : undefined;

/** The recalled messages and the app's passages in a window, by the seq of their question. */
export function blocksOf({ messages }: WindowResponse): Map<number, Item[]> {
  const blocks = new Map<number, Item[]>();
  for (const item of messages) {
    const seq = (recalledIn(item) ?? passagesIn(item))?.question_seq;
    if (seq !== undefined) blocks.set(seq, [...(blocks.get(seq) ?? []), item]);
  }
  return blocks;
}

/** The number of messages that the model gets only in recalled blocks, without the profile. */
export function recalledCount({ messages }: WindowResponse): number {
  const blocks = messages.filter((item) => recalledIn(item)?.question_seq);
  return new Set(blocks.flatMap((block) => quotedIn("", block).map(String))).size;
}

/** The id of its conversation and the seq of each message in a block. */
function quotedIn(id: string, block: Item): [string, number][] {
  const { seqs, other_contexts } = recalledIn(block)!;
  const sources = [[id, seqs] as const, ...Object.entries(other_contexts ?? {})];
  return sources.flatMap(([source, own]) => own.map((seq): [string, number] => [source, seq]));
}

/** Stands before its question, as in the window. The text is the model's, so it is not rendered. */
export function Block({ id, block }: { id: string; block: Item }) {
  const passages = passagesIn(block);
  if (!passages) return <RecalledBlock {...{ id, block }} />;
  return (
    <details class="recalled-block">
      <summary>
        <b>From your app, for the next question:</b> {count(passages.count, "passage")},{" "}
        {count(block.token_count, "token")}
      </summary>
      <pre tabIndex={0}>{textOf(block)}</pre>
    </details>
  );
}

function RecalledBlock({ id, block }: { id: string; block: Item }) {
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
  const block = blocksOf(window).get(0)?.[0];
  if (!block) return null;
  return (
    <details class="setting">
      <summary>With the user's profile: {count(block.token_count, "token")}</summary>
      <Quotes {...{ id, block }} />
    </details>
  );
}

/** What the store has told the model in one request, such as that a refused message is left out. */
export function Remark({ window }: { window: WindowResponse }) {
  const remark = window.messages.find(
    ({ seq, role, covers }) => seq === null && role === "system" && !covers?.[1],
  );
  return remark && <p class="setting">With a note of the store: {textOf(remark)}</p>;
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
