"use client";

import { forgetChat, signOut, typedChats } from "contextstore-client/browser";
import { Brain, Download, Pencil, SquarePen, Trash2, UserRoundX } from "lucide-react";
import Link from "next/link";
import { useParams, useRouter } from "next/navigation";
import { useEffect, useState } from "react";
import { deleteChat, eraseMyData, renameChat } from "@/app/actions";
import { liveUrl } from "@/lib/message";
import { ConfirmButton, IconButton } from "./buttons";
import { Search } from "./search";
import { type ListedChat, useShell } from "./shell";

/** On a narrow screen the sidebar is a popover. */
const close = () => document.getElementById("sidebar")?.hidePopover();

/** The user's chats, by their last message. */
export function Sidebar({ name }: { name: string }) {
  const { user, chats, hasOlder, loadOlder, attempt } = useShell();
  const openId = useParams().id;
  // The store does not know a chat before its first question has arrived.
  const [typed, setTyped] = useState<ListedChat[]>([]);
  useEffect(() => {
    const all = [...typedChats(user)].map(([url, title]) => ({
      id: url.split("/").at(-1)!,
      title,
    }));
    setTyped(all.filter(({ id }) => id !== openId && !chats.some((chat) => chat.id === id)));
  }, [user, openId, chats]);

  async function erase() {
    if (!(await attempt("erase your data", eraseMyData))) return;
    await signOut(user);
    location.assign("/");
  }

  return (
    <nav id="sidebar" popover="auto" aria-label="Chats">
      <Link className="row new" href="/" prefetch={false} onClick={close}>
        <SquarePen /> New chat
      </Link>
      <Search onOpen={close}>
        {chats.length + typed.length === 0 && <p>Your chats will be here.</p>}
        <ul>
          {typed.map(({ id, title }) => (
            <li key={id}>
              <Link href={`/chat/${id}`} prefetch={false} onClick={close}>
                Draft: {title}
              </Link>
            </li>
          ))}
          {chats.map((chat) => (
            <Item key={chat.id} {...chat} />
          ))}
        </ul>
        {hasOlder && (
          <button className="row" onClick={() => attempt("load older chats", loadOlder)}>
            Older chats
          </button>
        )}
      </Search>
      <footer>
        <b>{name}</b>
        <Link className="row" href="/chat/memory" prefetch={false} onClick={close}>
          <Brain /> Memory
        </Link>
        <IconButton
          label="Export my data"
          icon={Download}
          className="row"
          onClick={() => attempt("export your data", download)}
        />
        <ConfirmButton
          label="Erase my data"
          icon={UserRoundX}
          className="row"
          warning="All your chats and files are erased. This cannot be undone."
          onConfirm={erase}
        />
      </footer>
    </nav>
  );
}

/** A plain link would show nothing if the export fails. */
async function download() {
  const response = await fetch("/api/export", { redirect: "error" });
  if (!response.ok) throw new Error(`The export has the status ${response.status}.`);
  const href = URL.createObjectURL(await response.blob());
  Object.assign(document.createElement("a"), { href, download: "my-chats.jsonl" }).click();
  URL.revokeObjectURL(href);
}

function Item({ id, title }: ListedChat) {
  const { user, announce, attempt } = useShell();
  const [isRenaming, setRenaming] = useState(false);
  const isOpen = useParams().id === id;
  const router = useRouter();

  const rename = (next: string) =>
    attempt("rename the chat", async () => {
      if (next !== title) announce(await renameChat(id, next));
      setRenaming(false);
    });

  const remove = () =>
    attempt("delete the chat", async () => {
      await deleteChat(id);
      await forgetChat(user, liveUrl(id));
      announce({ id, title: null });
      if (isOpen) router.replace("/");
    });

  if (isRenaming) {
    return (
      <li>
        <input
          aria-label="Title"
          defaultValue={title}
          maxLength={200}
          autoFocus
          onFocus={({ target }) => target.select()}
          onBlur={({ target }) => rename(target.value)}
          onKeyDown={({ key, currentTarget, nativeEvent }) => {
            if (nativeEvent.isComposing) return;
            if (key === "Escape") currentTarget.value = title;
            if (key === "Escape" || key === "Enter") currentTarget.blur();
          }}
        />
      </li>
    );
  }
  return (
    <li>
      <Link href={`/chat/${id}`} prefetch={false} aria-current={isOpen && "page"} onClick={close}>
        {title}
      </Link>
      <IconButton label="Rename" icon={Pencil} onClick={() => setRenaming(true)} />
      <ConfirmButton
        label="Delete chat"
        icon={Trash2}
        warning={`“${title}” is deleted now, and erased with its files after 30 days.`}
        onConfirm={remove}
      />
    </li>
  );
}
