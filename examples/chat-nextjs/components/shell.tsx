"use client";

import { X } from "lucide-react";
import { createContext, type ReactNode, use, useCallback, useState } from "react";
import { listChats } from "@/app/actions";
import { IconButton } from "./buttons";
import { Sidebar } from "./sidebar";

type List = Awaited<ReturnType<typeof listChats>>;
export type ListedChat = List["chats"][number];

const ShellContext = createContext<ReturnType<typeof useShellState> | null>(null);

/** The list of chats, and the notice for errors. */
export const useShell = () => use(ShellContext)!;

/** The sidebar and the open chat. */
export function Shell(props: { name: string; first: List; children: ReactNode }) {
  const shell = useShellState(props.first);
  return (
    <ShellContext value={shell}>
      <Sidebar name={props.name} />
      {props.children}
      {shell.notice && (
        <div className="notice" role="alert">
          {shell.notice}
          <IconButton label="Dismiss" icon={X} onClick={() => shell.setNotice("")} />
        </div>
      )}
    </ShellContext>
  );
}

function useShellState(first: List) {
  const [{ chats, cursor }, setList] = useState(first);
  const [notice, setNotice] = useState("");

  /** Read the newest chats again. The older pages stay, without the chat `deleted`. */
  const refresh = useCallback(async (deleted?: string) => {
    const newest = await listChats();
    setList((old) => {
      if (!newest.cursor) return newest;
      const older = old.chats.filter(({ id }) => id !== deleted);
      return { chats: joined(newest.chats, older), cursor: old.cursor };
    });
  }, []);

  async function loadOlder() {
    const older = await listChats(cursor ?? undefined);
    setList((old) => ({ ...older, chats: joined(old.chats, older.chats) }));
  }

  function setTitle(id: string, title: string) {
    const renamed = (chat: ListedChat) => (chat.id === id ? { id, title } : chat);
    setList((old) => ({ ...old, chats: old.chats.map(renamed) }));
  }

  /** Run an action, and say so if it fails. Returns whether it has succeeded. */
  async function attempt(what: string, action: () => Promise<unknown>): Promise<boolean> {
    setNotice("");
    try {
      await action();
      return true;
    } catch {
      setNotice(`Could not ${what}. Try again.`);
      return false;
    }
  }

  const hasOlder = Boolean(cursor);
  return { chats, hasOlder, refresh, loadOlder, setTitle, notice, setNotice, attempt };
}

function joined(first: ListedChat[], second: ListedChat[]): ListedChat[] {
  const ids = new Set(first.map(({ id }) => id));
  return [...first, ...second.filter(({ id }) => !ids.has(id))];
}
