"use client";

import { Brain, Download, Pencil, SquarePen, Trash2, UserRoundX } from "lucide-react";
import Link from "next/link";
import { useParams, useRouter } from "next/navigation";
import { useState } from "react";
import { deleteChat, eraseMyData, renameChat } from "@/app/actions";
import { ConfirmButton, IconButton } from "./buttons";
import { Search } from "./search";
import { type ListedChat, useShell } from "./shell";

/** On a narrow screen the sidebar is a popover. */
const close = () => document.getElementById("sidebar")?.hidePopover();

/** The user's chats, by their last message. */
export function Sidebar({ name }: { name: string }) {
  const { chats, hasOlder, loadOlder, attempt } = useShell();

  async function erase() {
    if (await attempt("erase your data", eraseMyData)) location.assign("/");
  }

  return (
    <nav id="sidebar" popover="auto" aria-label="Chats">
      <Link className="row new" href="/" prefetch={false} onClick={close}>
        <SquarePen /> New chat
      </Link>
      <Search onOpen={close}>
        {chats.length === 0 && <p>Your chats will be here.</p>}
        <ul>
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
        <a className="row" href="/api/export" download>
          <Download /> Export my data
        </a>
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

function Item({ id, title }: ListedChat) {
  const { refresh, setTitle, attempt } = useShell();
  const [isRenaming, setRenaming] = useState(false);
  const isOpen = useParams().id === id;
  const router = useRouter();

  const rename = (next: string) =>
    attempt("rename the chat", async () => {
      if (next !== title) await renameChat(id, next);
      setRenaming(false);
      if (next.trim()) setTitle(id, next.trim());
      else await refresh();
    });

  const remove = () =>
    attempt("delete the chat", async () => {
      await deleteChat(id);
      await refresh(id);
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
        warning={`“${title}” is erased with its files. This cannot be undone.`}
        onConfirm={remove}
      />
    </li>
  );
}
