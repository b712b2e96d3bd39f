/** One message of a conversation, with who sent it and how it ended. */

import { createContext } from "preact";
import { useContext, useState } from "preact/hooks";

import type { Item, Message } from "../api.ts";
import { day, number } from "../words.ts";
import { Switcher } from "./branches.tsx";
import { DetailsButton, Facts } from "./details.tsx";
import { HiddenLabel } from "./hiding.tsx";
import { Parts } from "./parts.tsx";

/** By seq, the messages of which the shown window has only a part. */
export const CutItems = createContext<ReadonlyMap<number, Item>>(new Map());

interface MessageProps {
  id: string;
  message: Message;
  onAnswer: (seq: number) => void;
}

export function OneMessage({ id, message, onAnswer }: MessageProps) {
  const { inserted_at, pinned, role, seq } = message;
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
        {message.erased ? (
          <p class="erased">This message was erased.</p>
        ) : (
          <Content message={message} />
        )}
        <Facts message={message} />
        {!message.erased && <DetailsButton id={id} message={message} />}
        {role === "assistant" && !message.erased && (
          <button class="link seen-then" onClick={() => onAnswer(seq)}>
            What the model saw for this answer
          </button>
        )}
      </div>
    </article>
  );
}

/** A message that was cut for the model appears as the model got it. */
function Content({ message: { live, parts, seq } }: { message: Message }) {
  const cut = useContext(CutItems).get(seq);
  const [isWhole, setWhole] = useState(false);
  if (!cut || live) return <Parts parts={parts} />;
  return (
    <>
      <Parts parts={isWhole ? parts : cut.parts} />
      <p class="cut">
        {isWhole ? "This is the stored message. The model gets less." : "Cut for the model."}{" "}
        <button class="link" onClick={() => setWhole(!isWhole)}>
          {isWhole ? "Show what it gets" : "Show the stored message"}
        </button>
      </p>
    </>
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
