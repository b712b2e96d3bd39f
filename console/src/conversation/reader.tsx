/** A conversation, and in the margin what the model gets of it. */

import type { RefObject, VNode } from "preact";
import { useCallback, useEffect, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";

import type { Message, Side } from "../api.ts";
import { addressOf, type Place } from "../address.ts";
import { SearchButton } from "../search.tsx";
import { count, day, nameOf, number } from "../words.ts";
import { blocksOf, RecalledBlock } from "./additions.tsx";
import { Branches, Forks, Switcher } from "./branches.tsx";
import { DetailsButton, Facts } from "./details.tsx";
import { ClearedNotice, ClearedSeq, HiddenLabel } from "./hiding.tsx";
import { Parts, Waiting, waitingIn } from "./parts.tsx";
import { askerOf, isSeen, type Range, rangesOf, titleOf } from "./ranges.ts";
import { ProfileButton } from "./profile.tsx";
import { RetentionButton } from "./retention.tsx";
import type { Span } from "./span.ts";
import { type Conversation, isMissing, isPassing, type Jump, useConversation } from "./state.ts";
import { TrialButton } from "./trial.tsx";
import { UsageButton } from "./usage.tsx";
import { Copy, WindowBar } from "./window_bar.tsx";

interface Props {
  place: Place;
  onPlace: (place: Partial<Place>) => void;
}

export function Reader({ place, onPlace }: Props) {
  const { id, version } = place;
  const side = useRef<Side>("earlier");
  const onVersion = useCallback(
    (version: number | null, toward: Side = "earlier") => {
      side.current = toward;
      onPlace({ version });
    },
    [onPlace],
  );
  const [clicks, setClicks] = useState(0);
  const onJump = (message: number) => (setClicks(clicks + 1), onPlace({ message }));
  // The last jump stays, so that the page does not move when the address loses its message.
  const jump = useRef<Jump | undefined>(undefined);
  jump.current = useMemo(
    () => (place.message ? { seq: place.message } : jump.current),
    [place.message, clicks],
  );
  const conversation = useConversation(place, side.current, jump.current);
  const { context, error, isElsewhere, isLost, span, window } = conversation;
  const { messages, siblings } = span;
  const name = context ? nameOf(context) : id;
  const ranges = useMemo(
    () => (window ? rangesOf(messages, window, version === null) : []),
    [messages, window],
  );
  const branches = useMemo(
    () => ({ siblings, onBranch: (branch: number) => onPlace({ branch }) }),
    [siblings, onPlace],
  );
  // The version of the address may be gone, and the window then has another one.
  useEffect(() => {
    if (version === null || !window || window.version === version) return;
    onVersion(window.version < context!.version ? window.version : null);
  }, [window]);

  return (
    <main class="reader">
      <header>
        <a class="back" href="#/" aria-label="All conversations">
          ←
        </a>
        {context && (
          <div class="tools">
            <SearchButton id={id} onJump={onJump} />
            <TrialButton context={context} onUsed={conversation.reload} />
            <Copy id={id} version={version} />
          </div>
        )}
        <h1 title={name}>{name}</h1>
        <div class="about quiet">
          {name !== id && <code>{id}</code>}
          {context?.model ? <span>{context.model}</span> : null}
          {context && <span>{policyOf(context.policy)}</span>}
          {Object.entries(context?.metadata ?? {})
            .filter(([name]) => name !== "title" && !name.startsWith("gateway:"))
            .slice(0, 4)
            .map(([name, value]) => (
              <span key={name} title={`${value}`}>
                {name}={typeof value === "object" ? "…" : `${value}`}
              </span>
            ))}
          {context?.status === "tombstoned" && <span class="unwell">deleted</span>}
          {context && <UsageButton usage={context.usage} />}
          {context && <ProfileButton context={context} />}
          {context && <RetentionButton context={context} onChanged={conversation.reload} />}
          {isLost && <span role="status">Reconnecting…</span>}
        </div>
        {context && <Forks context={context} />}
      </header>
      {isMissing(error) && (
        <p class="none quiet">
          There is no conversation with this id. When it begins, it appears here.
        </p>
      )}
      {error && !isMissing(error) && (
        <p role="alert">
          {error.message}{" "}
          {version !== null || place.branch !== null ? (
            <button onClick={() => onVersion(null)}>Show the present window</button>
          ) : (
            !isPassing(error) && <button onClick={conversation.reload}>Try again</button>
          )}
        </p>
      )}
      {window?.last_seq === 0 && <p class="none quiet">There are no messages yet.</p>}
      {context && window && window.last_seq > 0 && (
        <WindowBar {...{ context, onVersion, window, version }} />
      )}
      {isElsewhere && version === null && (
        <p class="elsewhere" role="status">
          You are looking at another branch. The user and the model stay on the active one.{" "}
          <button class="link" onClick={() => onVersion(null)}>
            Show the active branch
          </button>
        </p>
      )}
      <ClearedSeq.Provider value={context?.cleared_seq ?? 0}>
        {version === null && <ClearedNotice id={id} />}
        <Branches.Provider value={branches}>
          {window && window.last_seq > 0 && <History {...{ conversation, onVersion, ranges }} />}
        </Branches.Provider>
      </ClearedSeq.Provider>
    </main>
  );
}

interface HistoryProps {
  conversation: Conversation;
  ranges: Range[];
  onVersion: (version: number) => void;
}

function History({ conversation, ranges, onVersion }: HistoryProps) {
  const { arrived, context, goTo, loadNewer, loadOlder, span, window } = conversation;
  const { messages, next, previous } = span;
  const scroll = useRef<HTMLDivElement>(null);
  const top = useRef<HTMLDivElement>(null);
  const bottom = useRef<HTMLDivElement>(null);
  useSteadyScroll(scroll, span);
  useArrival(scroll, arrived);
  const blocks = useMemo(() => blocksOf(window!), [window]);
  // As text, so that nothing is rendered again while it stays the same.
  const calls = next === null ? waitingIn(messages).join("\n") : "";
  const waiting = useMemo(() => new Set(calls.split("\n")), [calls]);
  // Who opened the conversation by a link can scroll it with the keyboard at once.
  useEffect(() => {
    if (document.activeElement !== document.body) scroll.current!.focus({ preventScroll: true });
  }, []);
  // Elements are kept, so that a new page does not render the others again.
  const elements = useMemo(() => new WeakMap<Message, VNode>(), [onVersion]);
  const elementsOf = (message: Message) => {
    const { id } = context!;
    const element = elements.get(message) ?? (
      <OneMessage key={message.seq} id={id} message={message} onVersion={onVersion} />
    );
    elements.set(message, element);
    const block = blocks.get(message.seq);
    return block ? [<RecalledBlock key={-message.seq} {...{ id, block }} />, element] : [element];
  };
  useEffect(() => {
    const load = (entries: IntersectionObserverEntry[]) => {
      for (const { isIntersecting, target } of entries) {
        if (isIntersecting) (target === top.current ? loadOlder : loadNewer)();
      }
    };
    const watch = new IntersectionObserver(load, { root: scroll.current, rootMargin: "3000px" });
    watch.observe(top.current!);
    watch.observe(bottom.current!);
    return () => watch.disconnect();
    // Observed again after each page, because an end may still be near.
  }, [messages[0]?.seq, messages.at(-1)?.seq]);
  const go = async (position: "beginning" | "end") => {
    await goTo(position);
    requestAnimationFrame(() => {
      const list = scroll.current!;
      list.scrollTo(0, position === "end" ? 0 : -list.scrollHeight);
    });
  };
  return (
    <div
      class="scroll"
      ref={scroll}
      tabIndex={0}
      role="region"
      aria-label="Conversation and window"
    >
      <div class="history">
        <div class="titles">
          <span>
            The whole conversation
            {(previous !== null || next !== null) && (
              <>
                <button class="link" onClick={() => go("beginning")}>
                  Beginning
                </button>
                <button class="link" onClick={() => go("end")}>
                  End
                </button>
              </>
            )}
          </span>
          <span>The window: what the model gets</span>
        </div>
        <div ref={top}>{previous !== null && <p class="quiet">Loading earlier messages…</p>}</div>
        <Waiting.Provider value={waiting}>
          {ranges.map((range) => (
            <section
              key={range.from}
              class={`range ${isSeen(range) ? "seen" : "unseen"} ${range.state}`}
            >
              <Note id={context!.id} range={range} onVersion={onVersion} />
              <div class="messages">{range.messages.flatMap(elementsOf)}</div>
            </section>
          ))}
        </Waiting.Provider>
        <div ref={bottom}>{next !== null && <p class="quiet">Loading newer messages…</p>}</div>
      </div>
    </div>
  );
}

/** Keeps the message in the middle where it is while others come and go above and below. */
function useSteadyScroll(scroll: RefObject<HTMLDivElement | null>, span: Span) {
  const before = useRef(span);
  const list = scroll.current;
  let middle: Element | null | undefined;
  let position = 0;
  // At the end of the conversation, the page follows new messages.
  const isFollowing = list && before.current.next === null && list.scrollTop > -2;
  if (list && before.current !== span && !isFollowing) {
    const { height, left, top } = list.getBoundingClientRect();
    middle = document.elementFromPoint(left + 100, top + height / 2)?.closest("article");
    position = middle?.getBoundingClientRect().top ?? 0;
  }
  useLayoutEffect(() => {
    before.current = span;
    if (middle?.isConnected) list!.scrollBy(0, middle.getBoundingClientRect().top - position);
  }, [span]);
}

/** Shows and marks the message of a jump. */
function useArrival(scroll: RefObject<HTMLDivElement | null>, arrived?: Jump) {
  useLayoutEffect(() => {
    const found = arrived && scroll.current!.querySelector(`[data-seq="${arrived.seq}"]`);
    if (!found) return;
    found.setAttribute("data-found", "");
    found.scrollIntoView();
    return () => found.removeAttribute("data-found");
  }, [arrived]);
}

interface NoteProps {
  id: string;
  range: Range;
  onVersion: (version: number) => void;
}

function Note({ id, range, onVersion }: NoteProps) {
  const { from, items, question, state, summaries, to, version } = range;
  const tokens = items.reduce((sum, item) => sum + item.token_count, 0);
  const why = askerOf(range) || range.why;
  return (
    <aside>
      <div>
        <h2>{titleOf(range)}</h2>
        <p class="quiet">
          {from === to ? `Message ${from}` : `Messages ${number(from)} to ${number(to)}`}
          {tokens > 0 && ` · ${count(tokens, "token")}`}
        </p>
        {state !== "here" && why && <p>{why}</p>}
        {summaries.map((summary, index) => (
          <blockquote key={index}>
            <Parts parts={summary.parts} />
          </blockquote>
        ))}
        {range.excerpts && (
          <blockquote class="excerpts" tabIndex={0}>
            {range.excerpts.parts.map((part) => part.text).join("\n")}
          </blockquote>
        )}
        {question ? (
          <p>
            Quoted for{" "}
            <a href={addressOf({ id, message: question })}>question #{number(question)}</a>
          </p>
        ) : state !== "here" && version && !range.messages.every((each) => each.erased) ? (
          <button class="link" onClick={() => onVersion(version - 1)}>
            See the last window with {from === to ? "it" : "them"}
          </button>
        ) : null}
        {items.length > 0 && <Items id={id} range={range} />}
      </div>
    </aside>
  );
}

/** The messages of the window that are on the page, a line each. */
function Items({ id, range: { items, messages } }: Omit<NoteProps, "onVersion">) {
  const [first, last] = [messages[0]!.seq, messages.at(-1)!.seq];
  return (
    <ol class="items">
      {items
        .filter(({ seq }) => first <= seq! && seq! <= last)
        .map(({ parts, role, seq, token_count }) => {
          const text = parts
            .filter(({ type }) => type !== "step-start")
            .map((part) => part.text ?? part.name ?? `[${part.type}]`)
            .join(" ");
          return (
            <li key={seq}>
              {/* As an attribute, so that a search in the page finds each text once. */}
              <a
                href={addressOf({ id, message: seq })}
                aria-label={`Message ${seq}`}
                data-role={role}
                data-text={text.slice(0, 80)}
              />
              <span title="Tokens">{number(token_count)}</span>
            </li>
          );
        })}
    </ol>
  );
}

interface MessageProps {
  id: string;
  message: Message;
  onVersion: (version: number) => void;
}

function OneMessage({ id, message, onVersion }: MessageProps) {
  const { inserted_at, parts, pinned, role, seq, window_version } = message;
  const time = new Date(inserted_at);
  return (
    <article class={role} data-seq={seq}>
      <header>
        <b>{role}</b>
        <SenderLabel message={message} />
        <time dateTime={inserted_at} title={time.toLocaleString("en-GB")}>
          {day(time) !== day(new Date()) && `${day(time)} `}
          {time.toLocaleTimeString("en-GB", { hour: "2-digit", minute: "2-digit" })}
        </time>
        <span>#{number(seq)}</span>
        {pinned && <span class="pinned">pinned</span>}
        <EndingLabel message={message} />
        <AudienceLabel message={message} />
        <HiddenLabel message={message} />
        <Switcher seq={seq} />
      </header>
      <div class="body">
        {message.erased ? <p class="erased">This message was erased.</p> : <Parts parts={parts} />}
        <Facts message={message} />
        {!message.erased && <DetailsButton id={id} message={message} />}
        {window_version ? (
          <button class="link seen-then" onClick={() => onVersion(window_version)}>
            What the model saw for this answer
          </button>
        ) : null}
      </div>
    </article>
  );
}

/** The name under which somebody has spoken, and the id of a member. */
function SenderLabel({ message: { metadata, source } }: { message: Message }) {
  const { name, user } = (metadata.sent_by ?? {}) as { name?: unknown; user?: unknown };
  const given = (source?.members as { name?: unknown } | undefined)?.name; // As in OpenAI's format.
  const words = [name ?? given, user && `member ${user}`].filter(Boolean);
  return words.length ? <bdi>{words.join(", ")}</bdi> : null;
}

const AUDIENCES = new Map<unknown, string>([
  ["both", "for the model and the page"],
  ["model", "only for the model"],
  ["page", "only for the page"],
  ["none", "internal note"],
]);

/** Says whom a message is for, unless its role says the same. */
function AudienceLabel({ message: { metadata, role } }: { message: Message }) {
  const usual = role === "system" || role === "developer" ? "model" : "both";
  const label = metadata.audience !== usual && AUDIENCES.get(metadata.audience);
  return label ? <span class="hidden-label">{label}</span> : null;
}

const CUT_ENDINGS: Record<string, string> = {
  length: "cut at its length",
  step_limit: "cut at its limit on steps",
};

/** Says that an answer is being written, or was not completed. */
function EndingLabel({ message: { metadata } }: { message: Message }) {
  const ending = metadata.unfinished ? "being written" : metadata.ending;
  if (typeof ending !== "string" || ending === "completed") return null;
  const isBad = ending === "failed" || ending === "abandoned";
  return <span class={isBad ? "unwell" : ""}>{CUT_ENDINGS[ending] ?? ending}</span>;
}

function policyOf(policy: { strategy?: string; ref?: string }): string {
  return `policy ${policy.ref ?? policy.strategy ?? ""}`;
}
