/** The conversations of the node, by their last message. */

import { useEffect, useRef, useState } from "preact/hooks";

import { type ContextResponse, listContexts, parseSearch } from "./api.ts";
import { isGatewayChat } from "./gateway.ts";
import { addressOf } from "./address.ts";
import { MatchesEverywhere } from "./search.tsx";
import { ago, count, nameOf } from "./words.ts";

const REFRESH_MS = 3_000;

interface Props {
  chosen: string;
  onEmpty: (isEmpty: boolean) => void;
}

export function List({ chosen, onEmpty }: Props) {
  const [search, setSearch] = useState("");
  const [contexts, setContexts] = useState<ContextResponse[]>();
  const [cursor, setCursor] = useState<string | null>(null);
  const [error, setError] = useState("");
  const field = useRef<HTMLInputElement>(null);
  const hasMore = useRef(false);
  const { words } = parseSearch(search);

  useEffect(() => {
    let isOver = false;
    const refresh = async () => {
      if (document.hidden) return;
      try {
        const page = await listContexts(search);
        if (isOver) return;
        const ids = new Set(page.contexts.map(({ id }) => id));
        // Someone may be reading further pages, so they stay.
        setContexts((shown) =>
          hasMore.current
            ? [...page.contexts, ...shown!.filter(({ id }) => !ids.has(id))]
            : page.contexts,
        );
        if (!hasMore.current) setCursor(page.next_cursor);
        setError("");
        if (!search) onEmpty(page.contexts.length === 0);
      } catch (error) {
        if (!isOver) setError((error as Error).message);
      }
    };
    hasMore.current = false;
    refresh();
    const timer = setInterval(refresh, REFRESH_MS);
    addEventListener("contextschanged", refresh);
    return () => {
      isOver = true;
      clearInterval(timer);
      removeEventListener("contextschanged", refresh);
    };
  }, [search]);

  useEffect(() => {
    const focus = (event: KeyboardEvent) => {
      const target = event.target as HTMLElement;
      if (event.key === "/" && !target.matches("input, textarea")) {
        event.preventDefault();
        field.current?.focus();
      } else if (event.key === "Escape" && !target.closest("dialog, input")) {
        document.querySelector<HTMLElement>(".list [aria-current]")?.focus();
      }
    };
    addEventListener("keydown", focus);
    return () => removeEventListener("keydown", focus);
  }, []);

  const more = async () => {
    hasMore.current = true;
    try {
      const page = await listContexts(search, cursor!);
      setContexts((shown) => [...(shown ?? []), ...page.contexts]);
      setCursor(page.next_cursor);
    } catch (error) {
      setError((error as Error).message);
    }
  };

  return (
    <nav class="list" aria-label="Conversations">
      <header>
        <input
          ref={field}
          type="search"
          aria-label="Search by words, id or metadata"
          placeholder="Words, id or user=42"
          title="Words of a message, the beginning of an id, or a metadata field like user=42. Shortcut: /"
          value={search}
          onInput={(event) => setSearch(event.currentTarget.value)}
        />
      </header>
      {error && <p role="alert">{error}</p>}
      <ul onKeyDown={moveFocus}>
        {contexts?.map((context) => (
          <li key={context.id}>
            <Entry context={context} isChosen={context.id === chosen} />
          </li>
        ))}
      </ul>
      {contexts?.length === 0 && !words && (
        <p class="quiet">{search ? "No conversation matches this." : "No conversations yet."}</p>
      )}
      {cursor && (
        <button class="link" onClick={more}>
          Show more
        </button>
      )}
      {words && <MatchesEverywhere search={search} />}
    </nav>
  );
}

function Entry({ context, isChosen }: { context: ContextResponse; isChosen: boolean }) {
  const { id, last_seq, used_tokens, token_budget } = context;
  const name = nameOf(context);
  const time = context.last_message_at ?? context.created_at;
  return (
    <a href={addressOf({ id })} aria-current={isChosen ? "page" : undefined}>
      <b title={name}>{name}</b>
      <time dateTime={time}>{ago(time)}</time>
      {name !== id && <span title={id}>{id}</span>}
      <span>
        {/* In a chat of the gateway, that number includes the records of responses. */}
        {!isGatewayChat(id) && `${count(last_seq, "message")} · `}
        window {Math.ceil((100 * used_tokens) / token_budget)} %
      </span>
    </a>
  );
}

/** The arrow keys go from one conversation to the next. */
function moveFocus(event: KeyboardEvent) {
  const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
  if (!step) return;
  event.preventDefault();
  const links = [...(event.currentTarget as HTMLElement).querySelectorAll("a")];
  links[links.indexOf(document.activeElement as HTMLAnchorElement) + step]?.focus();
}
