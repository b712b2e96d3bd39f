/** The branches of a conversation, and its forks. Looking at them changes nothing. */

import { createContext } from "preact";
import { useContext } from "preact/hooks";

import { type ContextResponse, listForks } from "../api.ts";
import { addressOf } from "../address.ts";
import { usePolled } from "../polling.tsx";
import { count, nameOf, number } from "../words.ts";
import type { Span } from "./span.ts";

const REFRESH_MS = 15_000;

/** The siblings of the messages on the page, and how to look at the branch of one. */
export const Branches = createContext({
  siblings: {} as Span["siblings"],
  onBranch: (_seq: number) => {},
});

/** "2 of 3" at a message that was edited or regenerated. */
export function Switcher({ seq }: { seq: number }) {
  const { siblings, onBranch } = useContext(Branches);
  const all = siblings[seq];
  if (!all) return null;
  const position = all.indexOf(seq);
  const button = (other: number | undefined, label: string, sign: string) => (
    <button class="link" aria-label={label} disabled={!other} onClick={() => onBranch(other!)}>
      {sign}
    </button>
  );
  return (
    <span class="switcher" role="group" aria-label="Branches">
      {button(all[position - 1], "Previous branch", "‹")}
      {position + 1} of {all.length}
      {button(all[position + 1], "Next branch", "›")}
    </span>
  );
}

const forkPoint = ({ forked_at_seq: seq }: ContextResponse["metadata"]) =>
  typeof seq === "number" && `at message ${number(seq)}`;

/** The source of a fork, and the forks of the conversation. */
export function Forks({ context: { id, metadata } }: { context: ContextResponse }) {
  const source = typeof metadata.forked_from === "string" && metadata.forked_from;
  // The list reports errors of the same request.
  const page = usePolled(() => listForks(id), [id], REFRESH_MS).value;
  const forks = page?.contexts ?? [];
  if (!source && !forks.length) return null;
  return (
    <div class="forks">
      {source && (
        <span>
          A fork of <a href={addressOf({ id: source })}>{source}</a> {forkPoint(metadata)}
        </span>
      )}
      {forks.length > 0 && (
        <details>
          <summary>
            {page!.next_cursor && "The newest "}
            {count(forks.length, "fork")}
          </summary>
          <ul>
            {forks.map((fork) => (
              <li key={fork.id}>
                <a href={addressOf({ id: fork.id })}>{nameOf(fork)}</a>{" "}
                <span class="quiet">{forkPoint(fork.metadata)}</span>
              </li>
            ))}
          </ul>
        </details>
      )}
    </div>
  );
}
