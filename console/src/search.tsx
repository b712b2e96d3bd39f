/** Messages that are found by their words, in one conversation or in many. */

import { useEffect, useRef, useState } from "preact/hooks";

import { addressOf } from "./address.ts";
import {
  type ContextResponse,
  getContext,
  searchContext,
  searchContexts,
  type SearchResponse,
  type SearchResult,
} from "./api.ts";
import { DialogButton } from "./dialog.tsx";
import { day, nameOf, number } from "./words.ts";

/** Letters that are typed within this time cause one search. */
const PAUSE_MS = 200;

/** For the list: the matches in all conversations that `search` selects by metadata. */
export function MatchesEverywhere({ search }: { search: string }) {
  const names = useRef(new Map<string, string>()).current;
  const { found, error } = useSearch(search, async () => {
    const response = await searchContexts(search);
    const ids = new Set(response.results.map(({ context_id }) => context_id));
    const learn = (context: ContextResponse) => names.set(context.id, nameOf(context));
    const unknown = [...ids].filter((id) => !names.has(id));
    await Promise.allSettled(unknown.map((id) => getContext(id).then(learn)));
    return response;
  });
  if (!found && !error) return null;
  return (
    <section class="everywhere" aria-label="Messages">
      <h2 class="quiet">Messages</h2>
      <Matches {...{ found, error, names }} />
    </section>
  );
}

/** A dialog that searches the active branch. It keeps its words, to go on to the next match. */
export function SearchButton({ id, onJump }: { id: string; onJump: (seq: number) => void }) {
  const [words, setWords] = useState("");
  return (
    <DialogButton label="Search" title="Search this conversation">
      {(close) => (
        <SearchForm {...{ id, words, setWords }} onJump={(seq) => (close(), onJump(seq))} />
      )}
    </DialogButton>
  );
}

interface FormProps {
  id: string;
  words: string;
  setWords: (words: string) => void;
  onJump: (seq: number) => void;
}

function SearchForm({ id, words, setWords, onJump }: FormProps) {
  const { found, error, isCurrent } = useSearch(words, () => searchContext(id, words));
  const submit = (event: Event) => {
    event.preventDefault();
    if (isCurrent && found?.results[0]) onJump(found.results[0].seq);
  };
  return (
    <form class="search" role="search" onSubmit={submit}>
      <input
        autofocus
        type="search"
        aria-label="Words"
        placeholder="Words of a message, a call or a result"
        value={words}
        onInput={(event) => setWords(event.currentTarget.value)}
      />
      <Matches {...{ found, error, onJump }} />
    </form>
  );
}

interface Outcome {
  found?: SearchResponse;
  error?: string;
}

/** The last outcome stays until that for the new words is there. */
function useSearch(words: string, search: () => Promise<SearchResponse>) {
  const [outcome, setOutcome] = useState<Outcome & { words?: string }>({});
  useEffect(() => {
    if (!words.trim()) return setOutcome({});
    let isOver = false;
    const timer = setTimeout(async () => {
      const next = await search().then(
        (found) => ({ found }),
        (error: Error) => ({ error: error.message }),
      );
      if (!isOver) setOutcome({ ...next, words });
    }, PAUSE_MS);
    return () => {
      isOver = true;
      clearTimeout(timer);
    };
  }, [words]);
  return { ...outcome, isCurrent: outcome.words === words };
}

interface MatchesProps extends Outcome {
  /** By id, the names of the conversations, if there are several. */
  names?: Map<string, string>;
  onJump?: (seq: number) => void;
}

function Matches({ found, error, names, onJump }: MatchesProps) {
  if (error) return <p role="alert">{error}</p>;
  return (
    <div class="matches">
      {found?.results.map((result) => {
        const { context_id: id, inserted_at, role, seq } = result;
        const jump = (event: MouseEvent) => {
          if (!onJump || event.ctrlKey || event.metaKey) return;
          event.preventDefault();
          onJump(seq);
        };
        return (
          <a key={`${id} ${seq}`} href={addressOf({ id, message: seq })} onClick={jump}>
            {names && <b>{names.get(id) ?? id}</b>}
            <Snippet {...result} />
            <small>
              {seq > 0 ? `#${number(seq)}` : "Title"}
              {seq > 0 && inserted_at && ` · ${role} · ${day(new Date(inserted_at))}`}
            </small>
          </a>
        );
      })}
      <p class="quiet" role="status">
        {found?.results.length === 0 && "No message has one of these words. "}
        {found?.complete === false &&
          `Some messages were not searched.${names ? " Add metadata, such as user=42." : ""}`}
      </p>
    </div>
  );
}

function Snippet({ snippet, highlights }: SearchResult) {
  if (snippet === null) return <span>Only the archive has it, and cannot be read now.</span>;
  const characters = [...snippet]; // The offsets count code points.
  const cuts = [0, ...highlights.flat()];
  const pieces = cuts.map((start, at) => characters.slice(start, cuts[at + 1]).join(""));
  return <span>{pieces.map((piece, at) => (at % 2 ? <mark>{piece}</mark> : piece))}</span>;
}
