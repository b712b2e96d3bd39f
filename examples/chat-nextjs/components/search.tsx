"use client";

import { Search as SearchIcon } from "lucide-react";
import Link from "next/link";
import { type ReactNode, useEffect, useState } from "react";
import { searchChats } from "@/app/actions";
import { useShell } from "./shell";

type Found = Awaited<ReturnType<typeof searchChats>>;

/** Letters that are typed within this time cause one search. */
const PAUSE_MS = 200;

/** A search field. While it has words, its results take the place of `children`. */
export function Search({ children, onOpen }: { children: ReactNode; onOpen: () => void }) {
  const { chats, attempt } = useShell();
  const [text, setText] = useState("");
  const [found, setFound] = useState<Found>();

  // Also when the chats change, so that nothing erased stays in a result.
  useEffect(() => {
    if (!text.trim()) return setFound(undefined);
    let isOver = false;
    const search = async () => {
      const next = await searchChats(text);
      if (!isOver) setFound(next);
    };
    const timer = setTimeout(() => attempt("search your chats", search), PAUSE_MS);
    return () => {
      isOver = true;
      clearTimeout(timer);
    };
  }, [text, chats]);

  return (
    <>
      <label className="search">
        <SearchIcon />
        <input
          type="search"
          aria-label="Search chats"
          placeholder="Search chats"
          value={text}
          onChange={({ target }) => setText(target.value)}
        />
      </label>
      <div className="chats">{found ? <Results {...found} onOpen={onOpen} /> : children}</div>
    </>
  );
}

function Results({ chats, hasMore, isComplete, onOpen }: Found & { onOpen: () => void }) {
  return (
    <>
      <ul>
        {chats.map(({ id, title, ...passage }) => (
          <li key={id} className="found">
            <Link href={`/chat/${id}`} prefetch={false} onClick={onOpen}>
              {title}
              <Passage {...passage} />
            </Link>
          </li>
        ))}
      </ul>
      <p role="status">
        {chats.length === 0 && "No chat has these words. "}
        {hasMore && `These are the best ${chats.length}. Add a word to find others. `}
        {!isComplete && "Some chats were not searched."}
      </p>
    </>
  );
}

function Passage({ snippet, highlights }: { snippet: string; highlights: number[][] }) {
  const characters = [...snippet]; // The offsets count code points.
  // Two lines are shown, so they begin shortly before the first match.
  const first = Math.max(0, (highlights[0]?.[0] ?? 0) - 25);
  const cuts = [first, ...highlights.flat()];
  const pieces = cuts.map((start, at) => characters.slice(start, cuts[at + 1]).join(""));
  return (
    <small>
      {first > 0 && "…"}
      {pieces.map((piece, at) => (at % 2 ? <mark key={at}>{piece}</mark> : piece))}
    </small>
  );
}
