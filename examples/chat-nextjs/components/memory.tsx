"use client";

import { Menu, Pencil, Trash2 } from "lucide-react";
import Link from "next/link";
import { useState } from "react";
import { forgetFact, listFacts, saveFact, setMemory } from "@/app/actions";
import { ConfirmButton, IconButton } from "./buttons";
import { useShell } from "./shell";

type Facts = Awaited<ReturnType<typeof listFacts>>;

/** The switch for memory across chats, and what is remembered. */
export function Memory({ isOn, first }: { isOn: boolean; first: Facts }) {
  const { attempt } = useShell();
  const [facts, setFacts] = useState(first);
  const [draft, setDraft] = useState<{ id?: number; text: string }>({ text: "" });
  const [refusal, setRefusal] = useState<string>();

  const save = () =>
    attempt("save the fact", async () => {
      const why = await saveFact(draft.text, draft.id);
      setRefusal(why);
      if (!why) setDraft({ text: "" });
      setFacts(await listFacts());
    });
  const forget = (id: number) =>
    attempt("forget the fact", async () => {
      await forgetFact(id);
      if (draft.id === id) setDraft({ text: "" });
      setFacts(await listFacts());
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
                warning="The model also stops seeing the turn in which you said it."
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
