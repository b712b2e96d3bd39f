"use client";

import { ExternalLink, X } from "lucide-react";
import { useEffect, useState } from "react";
import { inspect } from "@/app/actions";
import type { Message } from "@/lib/message";
import { IconButton } from "./buttons";

interface Props {
  id: string;
  /** When they change, the window is read again. */
  messages: Message[];
  consoleUrl: string;
  onClose: () => void;
}

const format = (count = 0) => count.toLocaleString("en");

/** One line of a text. A click shows all of it. */
const Line = ({ text }: { text: string }) => (
  <details>
    <summary>{text}</summary>
  </details>
);

/** How full the window is. The page gets these figures with its events, so this reads nothing. */
export function WindowMeter(size: { used_tokens: number; token_budget: number }) {
  const { used_tokens: used, token_budget: budget } = size;
  return (
    <label title={`The model sees ${format(used)} of ${format(budget)} tokens`}>
      Window <meter max={budget} value={used} />
    </label>
  );
}

/** What the model sees, and what the chat has cost. It is for developers. */
export function Window({ id, messages, consoleUrl, onClose }: Props) {
  const [seen, setSeen] = useState<Awaited<ReturnType<typeof inspect>>>();

  useEffect(() => {
    if (!messages.length) return setSeen(undefined);
    const read = () => inspect(id).then(setSeen, () => setSeen(undefined));
    const timer = setTimeout(read, 200); // not for each word
    return () => clearTimeout(timer);
  }, [id, messages]);

  return (
    <aside aria-label="What the model sees">
      <header>
        <h2>What the model sees</h2>
        <IconButton label="Close" icon={X} onClick={onClose} />
      </header>
      {!messages.length && <p>Nothing yet.</p>}
      {seen && (
        <>
          <progress aria-label="Tokens" max={seen.token_budget} value={seen.used_tokens} />
          <p>
            {format(seen.used_tokens)} of {format(seen.token_budget)} tokens
            {seen.used_tokens > seen.token_budget &&
              ". The last question stays, whatever its size."}
          </p>
          <ol tabIndex={0} aria-label="Messages in the window">
            {seen.instructions && (
              <li data-role="system">
                <Line text={`Instructions: ${seen.instructions}`} />
              </li>
            )}
            {seen.isCut && <li className="gap">Older messages are left out</li>}
            {seen.messages.map(({ role, text, token_count }, index) => (
              <li key={index} data-role={role}>
                <Line text={text} />
                <small>{format(token_count)}</small>
              </li>
            ))}
          </ol>
          <h2>Tokens used</h2>
          {Object.entries(seen.usage ?? {}).map(([model, { input_tokens, output_tokens }]) => (
            <p key={model}>
              {model}: {format(input_tokens)} in · {format(output_tokens)} out
            </p>
          ))}
          <a className="row" href={consoleUrl} target="_blank" rel="noreferrer">
            <ExternalLink /> Open in the console
          </a>
        </>
      )}
    </aside>
  );
}
