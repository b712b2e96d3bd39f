"use client";

import { isToolUIPart, type UIMessage } from "ai";
import type { Message } from "contextstore-client";
import type { ChatRequest } from "contextstore-client/ai-sdk";
import {
  ChevronLeft,
  ChevronRight,
  Eraser,
  Eye,
  EyeOff,
  Pencil,
  RefreshCw,
  ThumbsDown,
  ThumbsUp,
} from "lucide-react";
import { useEffect, useState } from "react";
import { eraseMessage, rateMessage, setHidden, showVersion, whyUnseen } from "@/app/actions";
import { ConfirmButton, CopyButton, IconButton } from "./buttons";
import { Composer } from "./composer";
import { Parts } from "./parts";
import { useShell } from "./shell";

interface Props {
  chatId: string;
  message: Message;
  /** The message before it. */
  before: Message | undefined;
  /** The seqs of all its versions, if it has several. */
  versions: number[] | undefined;
  isLast: boolean;
  /** Whether it stands above the line of "Clear context". */
  isCleared: boolean;
  /** Whether a request is on its way. */
  isSending: boolean;
  send: (request: ChatRequest) => Promise<boolean>;
}

/** One message with its buttons. */
export function MessageView(props: Props) {
  const { chatId, message, before, versions, isLast, isCleared, isSending, send } = props;
  const { seq, role, metadata, erased, hidden, usage } = message;
  const { attempt, refresh } = useShell();
  const [isEditing, setEditing] = useState(false);
  const shown = toUIMessage(message);
  const isWritten = Boolean(message.metadata?.unfinished);
  // An answer takes no decision before its last form is stored.
  const mayDecide = isLast && !isWritten && !isSending && !hidden;
  const isEmpty = message.parts.every(({ type, text }) => type === "step-start" || text === "");
  const hasFile = role === "user" && !hidden && message.parts.some(({ type }) => type === "file");
  const text = shown.parts.flatMap((part) => (part.type === "text" ? part.text : [])).join("\n\n");
  const question = role === "user" ? isLast && message : before?.role === "user" && before;

  async function edit(edited: UIMessage) {
    const isSent = await send({ message: edited, messageId: edited.id });
    if (isSent) endEdit();
    return isSent;
  }

  function endEdit() {
    setEditing(false);
    document.getElementById("question")?.focus();
  }

  function decide(id: string, approved: boolean) {
    const parts = shown.parts.map((part) =>
      isToolUIPart(part) && part.approval?.id === id
        ? { ...part, state: "approval-responded", approval: { id, approved } }
        : part,
    );
    send({ message: { ...shown, parts } as UIMessage });
  }

  function rate(chosen: "up" | "down") {
    const rating = metadata.rating === chosen ? null : chosen;
    attempt("save your rating", () => rateMessage(chatId, seq, rating));
  }

  const toggleHidden = () =>
    attempt(`${hidden ? "show" : "hide"} the message`, () => setHidden(chatId, seq, !hidden));

  const erase = () =>
    attempt("erase the message", async () => {
      await eraseMessage(chatId, seq);
      await refresh(); // It may be the title.
    });

  if (isEditing && !erased) {
    return <Composer chatId={chatId} edited={shown} onSend={edit} onCancel={endEdit} />;
  }
  return (
    <article
      className={hidden ? `${role} hidden` : role}
      aria-label={role === "user" ? "You" : "Assistant"}
      aria-busy={isWritten}
    >
      <Parts chatId={chatId} message={shown} onDecide={mayDecide ? decide : undefined} />
      {hasFile && <Unseen chatId={chatId} seq={seq} />}
      {erased && <p className="note">This message was erased.</p>}
      {hidden && !isCleared && !erased && <p className="note">Hidden from the model</p>}
      {metadata?.ending === "failed" || metadata?.ending === "abandoned" ? (
        <p className="note failed">The model has failed. Regenerate to try again.</p>
      ) : (
        isEmpty && !erased && !isWritten && <p className="note">No answer.</p>
      )}
      {isWritten && <span className="writing" />}
      <footer>
        {versions && <Switcher chatId={chatId} seq={seq} versions={versions} />}
        {text && !isWritten && <CopyButton label="Copy" getText={() => text} />}
        {role === "user" && !erased && (
          <IconButton label="Edit" icon={Pencil} onClick={() => setEditing(true)} />
        )}
        {question && !question.erased && !question.hidden && !isWritten && (
          <IconButton
            label="Regenerate"
            icon={RefreshCw}
            disabled={isSending}
            onClick={() => send({ message: toUIMessage(question), trigger: "regenerate-message" })}
          />
        )}
        {role === "assistant" && !erased && !isWritten && (
          <>
            <IconButton
              label="Good answer"
              icon={ThumbsUp}
              aria-pressed={metadata.rating === "up"}
              onClick={() => rate("up")}
            />
            <IconButton
              label="Bad answer"
              icon={ThumbsDown}
              aria-pressed={metadata.rating === "down"}
              onClick={() => rate("down")}
            />
          </>
        )}
        {!erased && !isWritten && !isCleared && (
          <IconButton
            label={hidden ? "Show to the model" : "Hide from the model"}
            icon={hidden ? Eye : EyeOff}
            onClick={toggleHidden}
          />
        )}
        {!erased && !isWritten && (
          <ConfirmButton
            label="Erase message"
            icon={Eraser}
            warning="It is erased with its files, also for the model. Answers and other versions stay. This cannot be undone."
            onConfirm={erase}
          />
        )}
        {usage && (
          <small>
            {usage.input_tokens} tokens in · {usage.output_tokens} out
          </small>
        )}
      </footer>
    </article>
  );
}

/** Says so if the model cannot read a file of a message. */
function Unseen({ chatId, seq }: { chatId: string; seq: number }) {
  const [why, setWhy] = useState<string>();
  useEffect(() => {
    whyUnseen(chatId, seq).then(setWhy, () => undefined); // The page reports a lost connection.
  }, [chatId, seq]);
  return why && <p className="note">The model could not see this attachment: {why}.</p>;
}

/** "2 of 3", with buttons for the other versions of a message. */
function Switcher({ chatId, seq, versions }: { chatId: string; seq: number; versions: number[] }) {
  const { attempt } = useShell();
  const index = versions.indexOf(seq);
  const button = (other: number | undefined) => ({
    // Not `disabled`, which would take the keyboard's focus.
    "aria-disabled": !other,
    onClick: () => other && attempt("show this version", () => showVersion(chatId, other)),
  });
  return (
    <span className="switcher" role="group" aria-label="Versions">
      <IconButton label="Previous version" icon={ChevronLeft} {...button(versions[index - 1])} />
      {index + 1} of {versions.length}
      <IconButton label="Next version" icon={ChevronRight} {...button(versions[index + 1])} />
    </span>
  );
}

/** The store keeps the parts of the AI SDK's messages as they are. */
function toUIMessage({ id, seq, role, parts }: Message): UIMessage {
  return { id: id ?? `seq-${seq}`, role, parts } as UIMessage;
}
