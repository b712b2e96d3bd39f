"use client";

import { type ChatPage, useMessages } from "contextstore-client/react";
import { ListRestart, Menu, PanelRight, Square } from "lucide-react";
import { useRouter } from "next/navigation";
import { Fragment, useEffect, useRef, useState } from "react";
import { clearContext, unclearContext } from "@/app/actions";
import { liveUrl, type Message, storedOf } from "@/lib/message";
import { IconButton } from "./buttons";
import { Composer } from "./composer";
import { MessageView, PendingView } from "./message";
import { useShell } from "./shell";
import { Window, WindowMeter } from "./window";

/** A chat: its messages, the field for the next question, and what the model sees. */
export function Chat({
  id,
  consoleUrl,
  preview,
  first,
}: {
  id: string;
  consoleUrl: string;
  /** The start of its first question. */
  preview: string | undefined;
  first: ChatPage<Message>;
}) {
  const { user, chats, refresh, attempt, setNotice } = useShell();
  const live = useMessages(liveUrl(id), { user, first });
  const { messages, pending, drafts, previous, turn, access, isOffline, loadOlder, page } = live;
  const isCleared = (message: Message) => storedOf(message).seq <= live.chat.cleared_seq;
  const router = useRouter();
  const [showsWindow, setShowsWindow] = useState(false);
  const list = useRef<HTMLDivElement>(null);
  const top = useRef<HTMLDivElement>(null);
  const last = messages.at(-1);
  const lastCleared = messages.findLast(isCleared);

  useEffect(() => {
    if (access === "signed-out" || access === "other-user") location.assign("/");
    if (access === "deleted") router.replace("/");
  }, [access]);

  useEffect(() => {
    if (previous === null) return;
    const observer = new IntersectionObserver(
      (entries) => {
        if (!entries.at(-1)!.isIntersecting) return;
        loadOlder().catch(() => setNotice("Could not load older messages. Scroll up again."));
      },
      { root: list.current, rootMargin: "300px" },
    );
    observer.observe(top.current!);
    return () => observer.disconnect();
  }, [previous]);

  async function ask(parts: Message["parts"]) {
    setNotice("");
    list.current!.scrollTo(0, 0); // The list is reversed, so this is its end.
    await page.send(parts);
  }

  // A question moves the chat to the top of the sidebar, and may name it.
  const turnId = useRef(turn?.id);
  useEffect(() => {
    if (turnId.current !== turn?.id) refresh().catch(() => {}); // The next one mends the sidebar.
    turnId.current = turn?.id;
  }, [turn?.id]);

  const listed = chats.find((chat) => chat.id === id)?.title;
  const title = `${live.chat.title || listed || (last ? (preview ?? "Chat") : "New chat")}`;
  return (
    <>
      <main>
        <header>
          <IconButton
            label="Show chats"
            icon={Menu}
            className="icon menu"
            popoverTarget="sidebar"
          />
          <h1>{title}</h1>
          {live.chat.window && <WindowMeter {...live.chat.window} />}
          {last && (
            <IconButton
              label="Clear context"
              icon={ListRestart}
              aria-disabled={last === lastCleared}
              onClick={() => attempt("clear the context", () => clearContext(id))}
            />
          )}
          <IconButton
            label="What the model sees"
            icon={PanelRight}
            aria-expanded={showsWindow}
            onClick={() => setShowsWindow(!showsWindow)}
          />
        </header>
        <div className="messages" ref={list}>
          <div role="log" aria-label="Messages">
            <div ref={top} />
            {!last && !pending.length && (
              <div className="welcome">
                <h2>How can I help?</h2>
                <p>Ask something, attach a photo, or ask for a refund.</p>
              </div>
            )}
            {messages.map((message, index) => (
              // Versions of a message share a key, so the switcher keeps the focus.
              <Fragment key={storedOf(message).siblings?.[0] ?? storedOf(message).seq}>
                <MessageView
                  chatId={id}
                  message={message}
                  before={messages[index - 1]}
                  isLast={message === last}
                  isCleared={isCleared(message)}
                  page={page}
                  draft={drafts[message.id]}
                />
                {message === lastCleared && (
                  <p className="divider">
                    Context cleared
                    <button
                      type="button"
                      className="secondary"
                      onClick={() => attempt("undo this", () => unclearContext(id))}
                    >
                      Undo
                    </button>
                  </p>
                )}
              </Fragment>
            ))}
            {pending.map((question) => (
              <PendingView key={question.message.id} question={question} page={page} />
            ))}
          </div>
        </div>
        <p className="status" role="status">
          {isOffline && "No connection. Trying again…"}
        </p>
        <Composer draft={drafts[""] ?? ""} onDraft={page.setDraft} onSend={ask}>
          {(turn?.state === "running" || turn?.state === "waiting") && (
            <IconButton
              label="Stop"
              icon={Square}
              className="icon stop"
              onClick={() => attempt("stop the answer", page.stop)}
            />
          )}
        </Composer>
      </main>
      {showsWindow && (
        <Window
          id={id}
          messages={messages}
          consoleUrl={consoleUrl}
          onClose={() => setShowsWindow(false)}
        />
      )}
    </>
  );
}
