"use client";

import { type FileUIPart, type UIMessage } from "ai";
import { ArrowUp, Paperclip, X } from "lucide-react";
import { type ReactNode, useEffect, useRef, useState } from "react";
import { Attachment } from "./attachment";
import { IconButton } from "./buttons";
import { useShell } from "./shell";

/** The default limit of a node. A larger file is rejected before it is uploaded. */
const FILE_BYTES_MAX = 32 * 2 ** 20;

interface Props {
  /** The question to edit. Without one, this writes a new question. */
  edited?: UIMessage;
  /** The text of the field. `LivePage` keeps it. */
  draft: string;
  onDraft: (text: string) => void;
  onSend: (parts: UIMessage["parts"]) => void;
  onCancel?: () => void;
  /** More buttons. */
  children?: ReactNode;
}

/** A question with attachments. */
export function Composer({ edited, draft, onDraft, onSend, onCancel, children }: Props) {
  const { setNotice } = useShell();
  const field = useRef<HTMLTextAreaElement>(null);
  const picker = useRef<HTMLInputElement>(null);
  const [files, setFiles] = useState(edited?.parts.filter((part) => part.type === "file") ?? []);
  /** The number of file reads in progress. Before its scripts run, the page is busy. */
  const [busy, setBusy] = useState(edited ? 0 : 1);

  useEffect(() => {
    setBusy(0);
    const input = field.current!;
    if (edited) input.selectionStart = input.value.length;
    else if (input.value) onDraft(input.value); // It was typed before the scripts ran.
  }, []);

  async function whileBusy<T>(work: Promise<T>): Promise<T> {
    setBusy((count) => count + 1);
    return work.finally(() => setBusy((count) => count - 1));
  }

  async function attach(chosen: FileList | null) {
    for (const file of [...(chosen ?? [])]) {
      if (file.size > FILE_BYTES_MAX) {
        setNotice(`${file.name} is larger than ${FILE_BYTES_MAX / 2 ** 20} MB.`);
        continue;
      }
      await whileBusy(toPart(file)).then(
        (part) => setFiles((all) => [...all, part]),
        () => setNotice(`${file.name} cannot be read.`),
      );
    }
  }

  function send() {
    const text = draft.trim();
    if (busy || (!text && !files.length)) return;
    onSend([...files, ...(text ? [{ type: "text", text } as const] : [])]);
    if (edited) return;
    setFiles([]);
    field.current!.focus();
  }

  // A file may be dropped anywhere. It goes to the edit if it lands there.
  useEffect(() => {
    const target = edited ? field.current!.parentElement! : document.documentElement;
    const onDrag = (event: DragEvent) => {
      if (!event.dataTransfer?.types.includes("Files") || event.defaultPrevented) return;
      event.preventDefault();
      if (event.type === "drop") attach(event.dataTransfer.files);
    };
    const end = new AbortController();
    target.addEventListener("dragover", onDrag, { signal: end.signal });
    target.addEventListener("drop", onDrag, { signal: end.signal });
    return () => end.abort();
  });

  return (
    <div className="composer">
      {files.length > 0 && (
        <ul aria-label="Attachments">
          {files.map((file, index) => (
            <li key={index}>
              <Attachment file={file} />
              <IconButton
                label={`Remove ${file.filename ?? "file"}`}
                icon={X}
                onClick={() => setFiles(files.toSpliced(index, 1))}
              />
            </li>
          ))}
        </ul>
      )}
      <textarea
        ref={field}
        id={edited ? undefined : "question"}
        aria-label={edited ? "Edited message" : "Message"}
        placeholder="Ask something"
        value={draft}
        onChange={({ target }) => onDraft(target.value)}
        autoFocus
        onKeyDown={(event) => {
          if (event.nativeEvent.isComposing) return;
          if (event.key === "Escape") onCancel?.();
          if (event.key !== "Enter" || event.shiftKey) return;
          event.preventDefault();
          send();
        }}
        onPaste={(event) => {
          // Office programs put a picture of the copied text next to it.
          if (event.clipboardData.types.includes("text/rtf")) return;
          if (event.clipboardData.files.length) event.preventDefault();
          attach(event.clipboardData.files);
        }}
      />
      <div className="buttons">
        <input
          ref={picker}
          type="file"
          multiple
          hidden
          onChange={({ target }) => {
            attach(target.files);
            target.value = ""; // So the same file can be chosen again.
          }}
        />
        <IconButton label="Attach files" icon={Paperclip} onClick={() => picker.current!.click()} />
        {children}
        {onCancel && (
          <button className="secondary" onClick={onCancel}>
            Cancel
          </button>
        )}
        <IconButton
          label={edited ? "Send edit" : "Send"}
          icon={ArrowUp}
          className="icon send"
          disabled={busy > 0}
          onClick={send}
        />
      </div>
    </div>
  );
}

function toPart(file: File): Promise<FileUIPart> {
  const mediaType = file.type || "application/octet-stream";
  return new Promise((resolve, reject) => {
    const reader = new FileReader();
    reader.onload = () =>
      resolve({ type: "file", mediaType, filename: file.name, url: `${reader.result}` });
    reader.onerror = reject;
    reader.readAsDataURL(file);
  });
}
