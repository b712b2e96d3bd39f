"use client";

import { RouteError } from "contextstore-client/browser";
import { X } from "lucide-react";
import { createContext, type ReactNode, use, useCallback, useEffect, useState } from "react";
import { listChats } from "@/app/actions";
import { IconButton } from "./buttons";
import { Sidebar } from "./sidebar";

type List = Awaited<ReturnType<typeof listChats>>;
export type ListedChat = List["chats"][number];

/** A chat has a new title, or with null is deleted. */
type Change = { id: string; title: string | null };

const ShellContext = createContext<ReturnType<typeof useShellState> | null>(null);

/** The user's id, the list of chats, and the notice for errors. */
export const useShell = () => use(ShellContext)!;

/** The sidebar and the open chat. */
export function Shell(props: { user: string; name: string; first: List; children: ReactNode }) {
  const shell = useShellState(props.user, props.first);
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

function useShellState(user: string, first: List) {
  const [{ chats, cursor }, setList] = useState(first);
  const [notice, setNotice] = useState("");

  /** Read the newest chats again. The older pages stay. */
  const refresh = useCallback(async () => {
    const newest = await listChats();
    setList((old) => {
      if (!newest.cursor) return newest;
      return { chats: joined(newest.chats, old.chats), cursor: old.cursor };
    });
  }, []);

  async function loadOlder() {
    const older = await listChats(cursor ?? undefined);
    setList((old) => ({ ...older, chats: joined(old.chats, older.chats) }));
  }

  useEffect(() => {
    const tabs = new BroadcastChannel("chats");
    tabs.onmessage = ({ data: { id, title } }: MessageEvent<Change>) => {
      const changed = (chat: ListedChat) => (chat.id !== id ? chat : title ? { id, title } : []);
      setList((old) => ({ ...old, chats: old.chats.flatMap(changed) }));
    };
    // Another device may have changed the list.
    const onFocus = () => void refresh().catch(() => {});
    addEventListener("focus", onFocus);
    return () => {
      tabs.close();
      removeEventListener("focus", onFocus);
    };
  }, []);

  /** Run an action, and say so if it fails. Returns whether it has succeeded. */
  async function attempt(what: string, action: () => Promise<unknown>): Promise<boolean> {
    setNotice("");
    try {
      await action();
      return true;
    } catch (error) {
      setNotice(`Could not ${what}. ${error instanceof RouteError ? error.message : "Try again."}`);
      return false;
    }
  }

  const hasOlder = Boolean(cursor);
  return { user, chats, hasOlder, refresh, loadOlder, announce, notice, setNotice, attempt };
}

/** Show a change in the lists of all tabs, this one too. */
function announce(change: Change) {
  const tabs = new BroadcastChannel("chats");
  tabs.postMessage(change);
  tabs.close();
}

function joined(first: ListedChat[], second: ListedChat[]): ListedChat[] {
  const ids = new Set(first.map(({ id }) => id));
  return [...first, ...second.filter(({ id }) => !ids.has(id))];
}
