"use client";

import { Menu, Trash2 } from "lucide-react";
import Link from "next/link";
import { useState } from "react";
import { eraseMessage, listNotes, setMemory } from "@/app/actions";
import { ConfirmButton, IconButton } from "./buttons";
import { useShell } from "./shell";

type Notes = Awaited<ReturnType<typeof listNotes>>;

/** The switch for memory across chats, and what is remembered. */
export function Memory({ isOn, first }: { isOn: boolean; first: Notes }) {
  const { attempt, refresh } = useShell();
  const [notes, setNotes] = useState(first);

  const erase = (id: string, seq: number) =>
    attempt("erase the message", async () => {
      await eraseMessage(id, seq);
      setNotes(await listNotes());
      await refresh();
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
          A new chat then begins with the best of these sentences. A question can also bring back
          any other message that matches it. Whatever you erase leaves all chats.
        </p>
        {notes.length === 0 && <p>There is nothing to remember yet.</p>}
        <ul aria-label="Remembered">
          {notes.map(({ id, seq, text }) => (
            <li key={`${id} ${seq}`}>
              <Link href={`/chat/${id}`} prefetch={false}>
                {text}
              </Link>
              <ConfirmButton
                label="Erase message"
                icon={Trash2}
                warning="The whole message is erased from its chat. This cannot be undone."
                onConfirm={() => erase(id, seq)}
              />
            </li>
          ))}
        </ul>
      </div>
    </main>
  );
}
