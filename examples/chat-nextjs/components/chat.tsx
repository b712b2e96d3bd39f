"use client";

import type { UIMessage } from "ai";
import type { ChatRequest } from "contextstore-client/ai-sdk";
import { type ChatPage, useMessages } from "contextstore-client/react";
import { ListRestart, Menu, PanelRight, Square } from "lucide-react";
import { Fragment, useEffect, useRef, useState } from "react";
import { clearContext, unclearContext } from "@/app/actions";
import { type Message, storedOf } from "@/lib/message";
import { IconButton } from "./buttons";
import { Composer } from "./composer";
import { MessageView } from "./message";
import { Parts } from "./parts";
import { useShell } from "./shell";
import { Window } from "./window";

/** A chat: its messages, the field for the next question, and what the model sees. */
export function Chat({
  id,
  consoleUrl,
  first,
}: {
  id: string;
  consoleUrl: string;
  first: ChatPage<Message>;
}) {
  const live = useMessages(`/api/chats/${id}`, { first });
  const { messages, previous, turn, isOffline, loadOlder } = live;
  const isCleared = (message: Message) => storedOf(message).seq <= live.chat.cleared_seq;
  const { chats, refresh, attempt, setNotice } = useShell();
  const [isSending, setSending] = useState(false);
  /** A new question, until it comes from the store. */
  const [pending, setPending] = useState<UIMessage>();
  const [showsWindow, setShowsWindow] = useState(false);
  const list = useRef<HTMLDivElement>(null);
  const top = useRef<HTMLDivElement>(null);
  const last = messages.at(-1);
  const lastCleared = messages.findLast(isCleared);
  if (pending && messages.some((each) => each.id === pending.id)) setPending(undefined);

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

  /** Returns whether the request is stored. */
  async function send(request: ChatRequest): Promise<boolean> {
    setNotice("");
    setSending(true);
    list.current!.scrollTo(0, 0); // The list is reversed, so this is its end.
    const response = await fetch(`/api/chats/${id}`, {
      method: "POST",
      headers: { "Content-Type": "application/json" },
      body: JSON.stringify(request),
      redirect: "error", // to the page for signing in
    }).catch(() => undefined);
    setSending(false);
    if (response?.ok) {
      response.body?.cancel(); // All tabs get the answer from the store, this one too.
      refresh().catch(() => {}); // The next message mends the sidebar.
      return true;
    }
    const isExplained = response?.headers.get("Content-Type")?.startsWith("text/plain");
    setNotice(`Not sent. ${(isExplained && (await response?.text())) || "Try again."}`);
    return false;
  }

  async function stop() {
    const { ok } = await fetch(`/api/chats/${id}`, { method: "DELETE", redirect: "error" });
    if (!ok) throw new Error("The answer was not stopped.");
  }

  async function ask(question: UIMessage) {
    setPending(question);
    const isSent = await send({ message: question });
    if (!isSent) setPending(undefined);
    return isSent;
  }

  const title = chats.find((chat) => chat.id === id)?.title ?? (last ? "Chat" : "New chat");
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
            {!last && !pending && (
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
                  isSending={isSending}
                  send={send}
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
            {pending && (
              <div className="user pending">
                <Parts message={pending} />
              </div>
            )}
          </div>
        </div>
        <p className="status" role="status">
          {isOffline && "No connection to the store. Trying again…"}
        </p>
        <Composer onSend={ask}>
          {(turn?.state === "running" || turn?.state === "waiting") && (
            <IconButton
              label="Stop"
              icon={Square}
              className="icon stop"
              onClick={() => attempt("stop the answer", stop)}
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
