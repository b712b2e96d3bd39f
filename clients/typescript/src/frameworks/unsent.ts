/**
 * Keeps what a user has typed until the store has it: drafts, and questions on their way.
 *
 * Each has an item of its own in `localStorage`, so tabs share them and none overwrites another's.
 * The item's key names the user and the chat. Files that do not fit there are kept in IndexedDB.
 */

import type { UIMessage } from "ai";
import { type Attached, DraftFiles } from "./draft-files.js";
import { announceRemoval } from "./removals.js";
import { NO_CONNECTION, Refused, type RouteError } from "./route.js";
import { keepFiles, keptFiles, removeFiles, removeOrphans } from "./unsent-files.js";

const PREFIX = "contextstore:";
/** The item that has the user whom a route has last served in this browser. */
export const USER_KEY = `${PREFIX}user`;

/** A question counts as unsent after this time, and 1 ms more for each 100 characters. */
export const LATE_MS = 4_000;
const FILES_LOST = "Its files were too large to keep, so it would be sent without them.";

/** A question that is not among a page's stored messages yet. */
export interface Pending {
  message: UIMessage;
  /** Whether it replaces the stored question with its id. */
  isEdit: boolean;
  /** The id of the message that it followed. */
  after?: string;
  /** When it was written, in Unix milliseconds. */
  at: number;
  /** With `sent`, the store has it, and its event is still to come. */
  status: "sending" | "unsent" | "sent";
  /** Why it is unsent, in words for its user. */
  error?: string;
}

/** The value of an item: a question, the text of a draft, or a draft's files. */
interface Item {
  question?: Pending;
  text?: string;
  attached?: Attached;
  /** Set if the question lacks its files. Their change to `kept` tells the other tabs to read them. */
  files?: "due" | "kept";
  /** Why the route has refused the question. Sending it again writes an item without this. */
  refusal?: string;
  chatExists: boolean;
}

type Name = [user: string, url: string, kind: "draft" | "files" | "question", id: string];

/**
 * A text for each draft and unsent question that a user has in this browser. If there are any, ask
 * before you call `signOut`, which removes them.
 */
export function unsentTexts(user: string | number): string[] {
  return itemsOf(`${user}`)
    .map(([key]) => textOf(itemAt(key)))
    .filter(Boolean);
}

/**
 * Remove all that a user has typed in this browser, and empty their open pages. Await it before you
 * leave the page, because large files take a moment.
 */
export async function signOut(user: string | number): Promise<void> {
  const removals = itemsOf(`${user}`).map(([key]) => forget(key));
  announce(USER_KEY, "");
  await Promise.all(removals);
}

/** After a delete, remove what a user has typed in the chat of this route, and empty its pages. */
export async function forgetChat(user: string | number, url: string): Promise<void> {
  const items = itemsOf(`${user}`).filter(([, name]) => name[1] === url);
  announceRemoval({ url });
  await Promise.all(items.map(([key]) => forget(key)));
}

/**
 * By the URL of its live route, a text that a user has typed in each new chat. The store does not
 * know a chat before its first question, so add these to your list of chats.
 */
export function typedChats(user: string | number): Map<string, string> {
  const chats = new Map<string, string>();
  for (const [key, [, url, kind]] of itemsOf(`${user}`)) {
    const item = itemAt(key);
    if (item?.chatExists) continue; // The store lists it, unless another device has deleted it.
    if (kind !== "files" || !chats.has(url)) chats.set(url, textOf(item));
  }
  return chats;
}

/** What one user has typed in one chat. Until `open` names that user, it is only in memory. */
export class Typed {
  /** By the id of the edited question, or "" for a new one. */
  drafts: Record<string, string> = {};
  readonly attached = new DraftFiles(
    {
      keyOf: (id) => this.keyOf("files", id),
      read: (id) => itemAt(this.keyOf("files", id))?.attached,
      write: (id, attached) => this.write("files", id, attached ? { attached } : null),
    },
    () => this.onChange(),
  );
  pending: Pending[] = [];
  /** Whether the chat was known to exist. If it is then missing, it was deleted. */
  chatExists = false;
  private user: string | undefined;
  /** The ids of the questions that have an item. */
  private readonly saved = new Set<string>();
  /** The page's stored messages, for a question whose files are loaded after them. */
  private stored: UIMessage[] = [];

  constructor(
    private readonly url: string,
    private readonly onChange: () => void,
  ) {}

  /** Save what is only in memory, and load what this user has left. Nothing is sent. */
  open(user: string): void {
    if (this.user === undefined) {
      this.user = user;
      void removeOrphans((key) => read(key) !== null);
      for (const [id, text] of Object.entries(this.drafts)) this.addToDraft(id, text);
      for (const [id, files] of Object.entries(this.attached.files)) this.attached.set(id, files);
      for (const each of this.pending) if (each.status !== "sent") this.save(each);
    }
    const known = this.pending.filter((each) => this.saved.has(each.message.id));
    for (const { message } of known) this.noteItem(this.keyOf("question", message.id), "unsent");
    for (const [key] of itemsOf(user)) this.noteItem(key, "unsent");
  }

  /** Take over an item that a tab has written or removed. A new question gets this `status`. */
  noteItem(key: string, status: "sending" | "unsent"): void {
    const [user, url, kind, id = ""] = nameOf(key) ?? [];
    if (user === undefined || user !== this.user || url !== this.url) return;
    const item = itemAt(key);
    this.chatExists ||= Boolean(item?.chatExists);
    if (kind === "draft") {
      this.drafts = { ...this.drafts, [id]: item?.text ?? "" };
      this.onChange();
    } else if (kind === "files") {
      void this.attached.load(id, status === "unsent");
    } else if (!item?.question) {
      this.remove(id);
    } else if (item.files) {
      this.saved.add(id);
      const state = item.refusal ? { status: "unsent" as const, error: item.refusal } : { status };
      if (!this.hasFiles(item.question)) void this.loadFiles(key, { ...item.question, ...state });
    } else if (this.find(id)?.at !== item.question.at) {
      this.saved.add(id);
      this.put({ ...item.question, status });
    }
    if (item?.refusal) this.markUnsent(id, item.refusal);
  }

  /** The store has the chat. The items say so too, so that a later page can notice a delete. */
  noteChat(): void {
    if (this.chatExists) return;
    this.chatExists = true;
    for (const [key, [, url]] of this.user === undefined ? [] : itemsOf(this.user)) {
      const item = url === this.url && read(key);
      if (item) write(key, JSON.stringify({ ...JSON.parse(item), chatExists: true }));
    }
  }

  setDraft(id: string, text: string): void {
    this.drafts = { ...this.drafts, [id]: text };
    this.write("draft", id, text ? { text } : null);
    this.onChange();
  }

  /** Remove a draft's text and files. */
  endDraft(id: string): void {
    this.attached.set(id, undefined);
    this.setDraft(id, "");
  }

  hasDraft(id: string): boolean {
    return Boolean(this.drafts[id] || this.attached.files[id]);
  }

  /** Turn an unsent question into a draft again, before what has been typed since. */
  takeBack(id: string): void {
    const { message, isEdit, status } = this.find(id) ?? {};
    if (!message || status !== "unsent") return;
    const draftId = isEdit ? id : "";
    const texts = message.parts.flatMap((part) => (part.type === "text" ? part.text : []));
    const files = message.parts.filter((part) => part.type === "file");
    this.setDraft(draftId, [...texts, this.drafts[draftId]].filter(Boolean).join("\n\n"));
    this.attached.set(draftId, [...files, ...(this.attached.files[draftId] ?? [])]);
    this.remove(id);
  }

  find(id: string): Pending | undefined {
    return this.pending.find(({ message }) => message.id === id);
  }

  /** Keep a question that is about to be sent. */
  keep(question: Omit<Pending, "status">): void {
    const sending: Pending = { ...question, status: "sending", error: undefined };
    this.save(sending);
    this.put(sending);
  }

  /** Whether a question is still to be sent. Another page may have discarded it just now. */
  isWanted({ id }: UIMessage): boolean {
    if (this.saved.has(id)) this.noteItem(this.keyOf("question", id), "unsent");
    return ["sending", "unsent"].includes(this.find(id)?.status ?? "");
  }

  markUnsent(id: string, error: string): void {
    const question = this.find(id);
    if (question && question.status !== "sent") this.put({ ...question, status: "unsent", error });
  }

  /** Only a refusal is saved. Other reasons, such as a lost connection, may not hold for long. */
  markFailed(id: string, error: RouteError): void {
    this.markUnsent(id, error.message);
    const item = itemAt(this.keyOf("question", id));
    if (error instanceof Refused && item?.question && item.question.at === this.find(id)?.at)
      this.write("question", id, { ...item, refusal: error.message });
  }

  markSent(id: string): void {
    const question = this.find(id);
    if (!question) return;
    this.unsave(id);
    this.put({ ...question, status: "sent", error: undefined });
  }

  remove(id: string): void {
    this.unsave(id);
    this.pending = this.pending.filter(({ message }) => message.id !== id);
    this.onChange();
  }

  /** Remove the questions that are among these stored messages. Their responses may be lost. */
  settle(stored: UIMessage[]): void {
    this.stored = stored;
    for (const { message, isEdit } of this.pending) {
      const found = stored.findLast(({ id }) => id === message.id);
      // A new question may have lost its files here, but an edit may change only those.
      const isSame = found && contentOf(found, isEdit) === contentOf(message, isEdit);
      if (isSame) this.remove(message.id);
    }
  }

  clear(): void {
    this.chatExists = false;
    for (const id of Object.keys({ ...this.drafts, ...this.attached.files })) this.endDraft(id);
    for (const { message } of this.pending) this.remove(message.id);
    for (const id of this.saved) this.unsave(id); // Its files are still being loaded.
  }

  /** A field is empty until its draft is loaded, so what was typed by then does not replace it. */
  private addToDraft(id: string, text: string): void {
    const { text: old = "" }: Partial<Item> = JSON.parse(read(this.keyOf("draft", id)) ?? "{}");
    // A browser may have restored the field itself.
    this.setDraft(id, text.startsWith(old) ? text : [old, text].filter(Boolean).join(" "));
  }

  private hasFiles({ message, at }: Pending): boolean {
    const known = this.find(message.id);
    return known?.at === at && known.message.parts.some(isFile);
  }

  /** List a question only once its files are read, so that it is not sent without them. */
  private async loadFiles(key: string, question: Pending): Promise<void> {
    const kept = await keptFiles(key);
    const { message, at } = question;
    if (itemAt(key)?.question?.at !== at || this.hasFiles(question)) return;
    if (kept?.at === at) this.put({ ...question, message: { ...message, parts: kept.parts } });
    else if (this.find(message.id)?.at !== at) this.put({ ...question, error: FILES_LOST });
    this.settle(this.stored);
  }

  private put(question: Pending): void {
    const { id } = question.message;
    const others = this.pending.filter(({ message }) => message.id !== id);
    this.pending = [...others, question].sort((one, other) => one.at - other.at);
    this.onChange();
    if (question.status !== "sending") return;
    const markLate = () => this.find(id) === question && this.markUnsent(id, NO_CONNECTION);
    setTimeout(markLate, lateMs(question.message));
  }

  private save(question: Pending): void {
    const { id } = question.message;
    // Only `localStorage` is written at once, but it has about 5 MB for an app.
    if (this.write("question", id, { question }) || this.saveApart(question)) this.saved.add(id);
  }

  /** Write an item without the question's files, and begin to store those. */
  private saveApart(question: Pending): boolean {
    const { message, at } = question;
    const parts = message.parts.filter((part) => !isFile(part));
    const withoutFiles = { ...question, message: { ...message, parts } };
    if (!this.write("question", message.id, { question: withoutFiles, files: "due" })) return false;
    const key = this.keyOf("question", message.id);
    void keepFiles(key, { at, parts: message.parts }).then((isKept) => {
      const item = itemAt(key);
      if (isKept && item?.question?.at === at)
        write(key, JSON.stringify({ ...item, files: "kept" }));
    });
    return true;
  }

  private unsave(id: string): void {
    if (!this.saved.delete(id)) return;
    this.write("question", id, null);
    void removeFiles(this.keyOf("question", id));
  }

  private write(kind: Name[2], id: string, value: Omit<Item, "chatExists"> | null): boolean {
    if (this.user === undefined) return false;
    const item = value && JSON.stringify({ ...value, chatExists: this.chatExists });
    return write(this.keyOf(kind, id), item);
  }

  private keyOf(kind: Name[2], id: string): string {
    return PREFIX + JSON.stringify([this.user, this.url, kind, id]);
  }
}

/** The time in which a request with this body should have its response. */
export function lateMs(body: unknown): number {
  return LATE_MS + Math.round(JSON.stringify(body).length / 100);
}

/** A stored file has another URL, so only its name counts. */
function contentOf({ parts }: UIMessage, withFiles: boolean): string {
  const compared = parts.filter(({ type }) => withFiles || type !== "file");
  return JSON.stringify(compared.map(({ type, text, filename }: any) => [type, text, filename]));
}

/** The words of an item, or else the names of its files. */
function textOf(item: Item | null): string {
  const parts = item?.question?.message.parts ?? item?.attached?.files ?? [];
  const texts = parts.flatMap((part) => ("text" in part ? part.text : []));
  const names = parts.flatMap((part) => (part.type === "file" ? (part.filename ?? "A file") : []));
  return item?.text ?? (texts.join(" ") || names.join(", ") || (item?.files ? "A file" : ""));
}

function isFile({ type }: UIMessage["parts"][number]): boolean {
  return type === "file";
}

function itemAt(key: string): Item | null {
  return JSON.parse(read(key) ?? "null");
}

/** Returns null also if the user has blocked the storage. */
export function read(key: string): string | null {
  try {
    return window.localStorage.getItem(key);
  } catch {
    return null;
  }
}

/** Set an item, or remove it with null. Returns false if the storage is full or blocked. */
export function write(key: string, value: string | null): boolean {
  try {
    if (value === null) window.localStorage.removeItem(key);
    else window.localStorage.setItem(key, value);
    return true;
  } catch {
    return false;
  }
}

/** Remove an item with its files, from all pages. */
function forget(key: string): Promise<void> {
  announce(key, null);
  return removeFiles(key);
}

/** Write an item, and tell the pages of this tab. A browser tells only the other tabs. */
function announce(key: string, newValue: string | null): void {
  write(key, newValue);
  window.dispatchEvent(new window.StorageEvent("storage", { key, newValue }));
}

function itemsOf(user: string): [key: string, name: Name][] {
  try {
    const items = Object.keys(window.localStorage).map((key) => [key, nameOf(key)] as const);
    return items.flatMap(([key, name]) => (name?.[0] === user ? [[key, name]] : []));
  } catch {
    return [];
  }
}

function nameOf(key: string): Name | undefined {
  return key.startsWith(`${PREFIX}[`) ? JSON.parse(key.slice(PREFIX.length)) : undefined;
}
