"use client";

import { Menu, Pencil, Trash2 } from "lucide-react";
import Link from "next/link";
import { useState } from "react";
import { forgetFact, type listFacts, saveFact, setMemory } from "@/app/actions";
import { ConfirmButton, IconButton } from "./buttons";
import { useShell } from "./shell";

type Facts = Awaited<ReturnType<typeof listFacts>>;

interface Props {
  isOn: boolean;
  facts: Facts;
  /** The tokens of a chat's window, if the app sets them. */
  budget: number | undefined;
}

/** The switch for memory across chats, and what is remembered. */
export function Memory({ isOn, facts, budget }: Props) {
  const { attempt } = useShell();
  const [draft, setDraft] = useState<{ id?: number; text: string }>({ text: "" });
  const [refusal, setRefusal] = useState<string>();
  // The store gives the facts a third of the window. A token has about four characters.
  const tokens = facts.reduce((sum, { text }) => sum + text.length / 4 + 15, 50);
  const areTooLong = budget !== undefined && tokens > budget / 3;

  const save = () =>
    attempt("save the fact", async () => {
      const why = await saveFact(draft.text, draft.id);
      setRefusal(why);
      if (!why) setDraft({ text: "" });
    });
  const forget = (id: number) =>
    attempt("forget the fact", async () => {
      await forgetFact(id);
      if (draft.id === id) setDraft({ text: "" });
    });

  return (
    <main>
      <header>
        <IconButton label="Show chats" icon={Menu} className="icon menu" popoverTarget="sidebar" />
        <h1>Memory</h1>
      </header>
      <div className="memory">
        <label>
          <input
            type="checkbox"
            role="switch"
            checked={isOn}
            onChange={() => attempt("change the memory", () => setMemory(!isOn))}
          />
          Remember my other chats
        </label>
        <p>
          A new chat then begins with exactly these facts. A question can also bring back any other
          message that matches it.
        </p>
        {areTooLong && (
          <p role="alert" className="note failed">
            These facts may be too long for the model. A new chat then gets none of them, so shorten
            or forget some.
          </p>
        )}
        {facts.length === 0 && <p>Nothing is remembered yet.</p>}
        <ul aria-label="Remembered">
          {facts.map(({ id, text, day, chat }) => (
            <li key={id}>
              <span>{text}</span>
              {chat ? (
                <Link href={`/chat/${chat}`} prefetch={false} title="Where it was said">
                  {day}
                </Link>
              ) : (
                <time>{day}</time>
              )}
              <IconButton label="Edit" icon={Pencil} onClick={() => setDraft({ id, text })} />
              <ConfirmButton
                label="Forget"
                icon={Trash2}
                warning="Your other chats stop getting it. The chat in which you said it keeps its messages."
                onConfirm={() => forget(id)}
              />
            </li>
          ))}
        </ul>
        <form onSubmit={(event) => (event.preventDefault(), save())}>
          <input
            aria-label="Fact"
            placeholder="Something to remember"
            required
            maxLength={500}
            value={draft.text}
            onChange={({ target }) => setDraft({ ...draft, text: target.value })}
          />
          <button className="primary">{draft.id ? "Save" : "Add"}</button>
        </form>
        {refusal && <p role="alert">{refusal}</p>}
      </div>
    </main>
  );
}
