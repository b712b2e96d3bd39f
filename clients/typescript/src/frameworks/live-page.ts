/** One chat in a browser: what the store has, and what its user has typed (docs/api/streams.md). */

import type { UIMessage } from "ai";
import { checkOptions } from "../options.js";
import { SILENCE_MS } from "../sse.js";
import { type Call, callState } from "./call-states.js";
import { Connection } from "./connection.js";
import type { DraftFile } from "./draft-files.js";
import type { ChatPage } from "./history.js";
import { ENDING, UNFINISHED } from "./marks.js";
import { EMPTY, oldestSeq, withEvent, withOlder } from "./page-events.js";
import {
  announceRemoval,
  isAmong,
  onRemoval,
  type Removal,
  removedFrom,
  seqOf,
} from "./removals.js";
import { type Access, NO_CONNECTION, refusal, Route, RouteError } from "./route.js";
import { lateMs, type Pending, read, Typed, USER_KEY, write } from "./unsent.js";

/** The timeout of a check and of a stop. */
const TIMEOUT_MS = 10_000;
/** The time in which a stored question comes as an event, unless it has left the branch. */
const ECHO_MS = 3_000;
/** The endings from which a retry goes on. */
const BROKEN = ["failed", "abandoned", "step_limit"];
/** The time in which a connected page gets the event that another tab has had. */
const SAME_EVENT_MS = 1_000;

/** The values of `first` that a page has begun with. A router gives the same one again at Back. */
const usedFirst = new WeakSet<ChatPage>();

/** The options of a `LivePage`. */
export interface LivePageOptions<M extends UIMessage = UIMessage> {
  /**
   * The id that your server gives `openChat` for this page's user. Without it, the page asks its
   * route, so drafts and unsent questions come back only once that responds.
   */
  user?: string | number;
  /** The route that passes a `POST` to `respond`; by default the live route. */
  postUrl?: string;
  /**
   * What `loadPage` has returned on your server. It is shown until the route responds, but only by
   * the first page that gets it, because messages may have been erased since.
   */
  first?: ChatPage<M>;
  /** Your own `fetch`, for example to add a token. */
  fetch?: typeof fetch;
}

export interface LiveState<M extends UIMessage = UIMessage> extends ChatPage<M> {
  /** The questions that are not among `messages` yet, oldest first. */
  pending: Pending[];
  /** The texts of `setDraft`, by the id of the edited question, or "" for a new one. */
  drafts: Record<string, string>;
  /** The files of `setDraftFiles`, by the same ids. */
  draftFiles: Record<string, DraftFile[]>;
  /** The id of the newest shown question whose edit has a draft, or "". */
  editedId: string;
  access: Access;
  /** Whether the page has followed the route without a gap since it was read. */
  isCurrent: boolean;
  isOffline: boolean;
}

/**
 * One chat in a browser, without a framework: the stored messages, the live answer, and what the
 * user has typed.
 *
 *     const page = new LivePage(`/chats/${id}/live`, { user });
 *     page.subscribe(render);
 *     page.connect();
 *     page.send("Where is my order?");
 */
export class LivePage<M extends UIMessage = UIMessage> {
  /** It is replaced at each change. A message that has not changed stays the same object. */
  state: LiveState<M>;
  /** @internal */
  readonly typed: Typed;
  private page: ChatPage;
  private readonly first: ChatPage | undefined;
  /** Counts the whole pages that the route has sent. */
  private pageCount = 0;
  /** What the page has stopped drawing since the last of them. */
  private dropped: Pick<Removal, "seqs"> = { seqs: [] };
  private user: string | undefined;
  private hasAnnouncedUser = false;
  private readonly route: Route;
  private readonly connection: Connection;
  private readonly listeners = new Set<(state: LiveState<M>) => void>();
  /** Ends with the newest question's request, so that questions arrive in order. */
  private sending = Promise.resolve();
  /** The requests for another answer, so that a double click makes only one. */
  private readonly regenerations = new WeakMap<UIMessage, Promise<void>>();

  /** @param url - Your live route, whose `GET` calls `follow`, or `serve` in Python. */
  constructor(
    private readonly url: string,
    options: LivePageOptions<M> = {},
  ) {
    checkOptions(options, ["user", "postUrl", "first", "fetch"]);
    this.first = options.first;
    this.page = this.first && !usedFirst.has(this.first) ? this.first : EMPTY;
    this.user = options.user?.toString();
    this.route = new Route(url, options.postUrl ?? url, (...call) =>
      (options.fetch ?? fetch)(...call),
    );
    this.typed = new Typed(url, () => this.set({}));
    this.connection = new Connection({
      open: (init) => this.enter("", init),
      apply: (event, data, signal) => this.apply(event, data, signal),
      report: (isOffline) => isOffline !== this.state.isOffline && this.set({ isOffline }),
      rest: () => this.set({ isCurrent: this.state.access !== "open" }),
    });
    const flags = { access: "open", isCurrent: false, isOffline: false } as const;
    this.state = { ...(this.page as ChatPage<M>), ...NOTHING_TYPED, ...flags };
  }

  /** Call `listener` after each change. Returns a function that ends this. */
  readonly subscribe = (listener: (state: LiveState<M>) => void) => {
    this.listeners.add(listener);
    return () => void this.listeners.delete(listener);
  };

  /** Load what was typed, and follow the chat. Returns a function that ends this. */
  connect(): () => void {
    const onStorage = (event: StorageEvent) => this.noteStorage(event);
    // Somebody may have signed in in another window.
    const onFocus = () => void this.checkAccess().catch(() => {});
    // A page that waits for the Back button hears of no erasure.
    const onLeave = () => this.pageCount && this.drop({});
    const onPageHide = ({ persisted }: PageTransitionEvent) => persisted && onLeave();
    const stopListening = onRemoval((removal) => this.noteRemoval(removal));
    if (this.first) usedFirst.add(this.first);
    window.addEventListener("pagehide", onPageHide);
    window.addEventListener("storage", onStorage);
    window.addEventListener("focus", onFocus);
    if (this.user !== undefined) this.typed.open(this.user);
    const disconnect = this.connection.start();
    this.set({});
    return () => {
      window.removeEventListener("storage", onStorage);
      window.removeEventListener("focus", onFocus);
      window.removeEventListener("pagehide", onPageHide);
      stopListening();
      disconnect();
      onLeave();
    };
  }

  /** @internal While it is paused, the page holds no connection. */
  setPaused(isPaused: boolean): void {
    this.connection.setPaused(isPaused);
  }

  /** @internal Whether the page has stopped drawing a stored message, which may be erased. */
  hasDropped(message: UIMessage): boolean {
    return seqOf(message) !== undefined && isAmong(this.dropped, message);
  }

  /** Keep the text of the field for a new question, or for the edit of this one. */
  readonly setDraft = (text: string, editedId = "") => {
    // What the next user types into this page must not replace the draft that it hides from them.
    if (this.state.access !== "other-user") this.typed.setDraft(editedId, text);
  };

  /** Keep the files that are attached to a draft. `send` does not add them by itself. */
  readonly setDraftFiles = (files: DraftFile[], editedId = "") => {
    if (this.state.access !== "other-user") this.typed.attached.set(editedId, files);
  };

  /** Remove a draft's text and files, as when an edit is cancelled. */
  readonly clearDraft = (editedId = "") => {
    if (this.state.access !== "other-user") this.typed.endDraft(editedId);
  };

  /**
   * Send a question, or an edit of the one with this id, and clear its draft. It is in `pending`
   * until the store has it, so this never throws. An edit without a change asks for another answer.
   */
  readonly send = (content: string | UIMessage["parts"], editedId = ""): Promise<void> => {
    if (this.state.access === "other-user") return Promise.resolve();
    const parts =
      typeof content === "string" ? [{ type: "text", text: content } as const] : content;
    const id = editedId || crypto.getRandomValues(new BigUint64Array(2)).join("-");
    const message: UIMessage = { id, role: "user", parts };
    const question = { message, isEdit: Boolean(editedId), at: Date.now() };
    const stored = this.page.messages.find((each) => each.id === editedId);
    // The store would take an edit without a change for the repeat of an earlier one.
    const sent =
      stored && hasSameContent(stored, message)
        ? this.askAgain(stored, true).catch((error) => {
            this.typed.keep(question);
            this.typed.markFailed(id, error);
          })
        : this.enqueue(question);
    this.clearDraft(editedId);
    return sent;
  };

  /** Send an unsent question again. It keeps its id, so it is answered only once. */
  readonly resend = async (id: string): Promise<void> => {
    const question = this.typed.find(id);
    if (question?.status === "unsent") await this.enqueue(question);
  };

  /** Remove an unsent question. If the store has got it after all, it is still answered. */
  readonly discard = (id: string) => this.typed.remove(id);

  /** As `discard`, but its text and files go back into the draft. */
  readonly takeBack = (id: string) => this.typed.takeBack(id);

  /**
   * Retry an answer that has failed or was cut, and otherwise ask for another. `message` is that
   * answer or its question. With `isAfresh`, a cut answer is replaced too. Throws `RouteError`.
   */
  readonly regenerate = (message: M, isAfresh = false): Promise<void> => {
    const request = this.regenerations.get(message) ?? this.askAgain(message, isAfresh);
    this.regenerations.set(message, request);
    request.catch(() => this.regenerations.delete(message));
    return request;
  };

  /** Approve or deny the call with this `approval.id`. Throws `RouteError`. */
  readonly decide = async (answer: M, id: string, approved: boolean): Promise<void> => {
    const index = answer.parts.findLastIndex((part: any) => part.approval?.id === id);
    const call: any = answer.parts[index];
    const decided = { ...call, state: "approval-responded", approval: { id, approved } };
    await this.checkAccess();
    await this.post({ message: { ...answer, parts: answer.parts.with(index, decided) } });
    // The store ignores a second decision, so only the stored call tells which has counted. While
    // another call of the step runs, the server keeps the decision, and the call is still asking.
    const newest = await this.read("").catch(() => EMPTY as ChatPage);
    const stored = newest.messages.find((each) => each.id === answer.id)?.parts[index];
    const state = stored ? callState(stored as Call) : "asking";
    if (state === "cancelled" && approved) throw new RouteError("This call was cancelled.");
    if (state !== "asking" && state !== "cancelled" && (state === "denied") === approved) {
      throw new RouteError(`This call was already ${approved ? "denied" : "approved"}.`);
    }
  };

  /** End the answer for all tabs, by a `DELETE` to the live route. Throws `RouteError`. */
  readonly stop = () => this.route.stop(AbortSignal.timeout(TIMEOUT_MS));

  /** Add the messages before the oldest one, and return them. Throws `RouteError`. */
  readonly loadOlder = async (): Promise<M[]> => {
    const { previous } = this.page;
    if (previous === null) return [];
    const older = await this.read(previous);
    if (this.page.previous !== previous) return [];
    this.page = withOlder(this.page, older);
    this.set({});
    return older.messages as M[];
  };

  /**
   * Throw a `RouteError` unless the route still serves this user and this chat. Otherwise
   * a request could go out as another user's, or bring a deleted chat back.
   */
  async checkAccess(): Promise<void> {
    const hasExisted = this.typed.chatExists;
    const { access } = this.state;
    try {
      const response = await this.enter("check&", { signal: AbortSignal.timeout(TIMEOUT_MS) });
      void response.body?.cancel();
    } catch (error) {
      // A route that opens its chat for `read` denies one that has not begun.
      if ((error as RouteError).access !== "denied" || hasExisted) throw error;
    } finally {
      if (this.state.access !== access) this.connection.renew();
    }
    if (hasExisted && !this.typed.chatExists) throw refusal("deleted");
  }

  /** @internal The store has a question. It stays on the page until its event comes. */
  noteSent(id: string): void {
    this.typed.markSent(id);
    const sent = this.typed.find(id);
    if (!sent) return;
    if (this.state.access !== "open") this.connection.renew(); // The question has begun the chat.
    const isMissed = () => this.state.isCurrent && !this.state.isOffline;
    setTimeout(() => sent === this.typed.find(id) && isMissed() && this.typed.remove(id), ECHO_MS);
  }

  private enqueue(question: Omit<Pending, "status">): Promise<void> {
    this.typed.keep(question);
    return (this.sending = this.sending.then(() => this.deliver(question)));
  }

  private async deliver({ message, isEdit }: Omit<Pending, "status">): Promise<void> {
    try {
      await this.checkAccess();
      if (!this.typed.isWanted(message)) return;
      await this.post({ message, messageId: isEdit ? message.id : undefined });
      this.noteSent(message.id);
    } catch (error) {
      this.typed.markFailed(message.id, error as RouteError);
    }
  }

  private async askAgain(shown: UIMessage, isAfresh: boolean): Promise<void> {
    const { messages } = this.page;
    const earlier = messages.slice(0, messages.findIndex(({ id }) => id === shown.id) + 1);
    const message = earlier.findLast(({ role }) => role === "user");
    await this.checkAccess();
    // The id tells the answer, because it may have no question, as a reminder has none.
    const marks: any = shown.metadata;
    const mayGoOn = marks?.[UNFINISHED] || BROKEN.includes(marks?.[ENDING]);
    const trigger = mayGoOn && !isAfresh ? "retry-message" : "regenerate-message";
    const isNamed = isAfresh || shown.role !== "user";
    await this.post(
      isNamed
        ? { message, trigger, messageId: shown.id }
        : { message, trigger: "regenerate-message" },
    );
  }

  /** Post what the AI SDK's `useChat` would. */
  private post(body: object): Promise<void> {
    return this.route.post(JSON.stringify(body), AbortSignal.timeout(10 * lateMs(body)));
  }

  private async read(before: number | "", signal = AbortSignal.timeout(SILENCE_MS)) {
    const response = await this.route.get(`before=${before}&`, { signal });
    const page: ChatPage = await response.json().catch(() => {
      throw new RouteError(NO_CONNECTION);
    });
    return page;
  }

  /** Send a `GET`, and note what its response says about the user and the chat. */
  private async enter(query: string, init: RequestInit): Promise<Response> {
    const hasExisted = this.typed.chatExists;
    try {
      const response = await this.route.get(query, init);
      init.signal?.throwIfAborted();
      const [user, exists] = ["Chat-User", "Chat-Exists"].map((name) => response.headers.get(name));
      if (typeof user === "string") this.noteUser(decodeURIComponent(user));
      if (exists === "true") this.typed.noteChat();
      if (exists === "false" && hasExisted) this.noteDeleted();
      if (exists === "false" && this.typed.chatExists) {
        // An item that was loaded just now says otherwise, and it may be newer than this response.
        void response.body?.cancel();
        return this.enter(query, init);
      }
      const staysDeleted = this.state.access === "deleted" && exists === "false";
      if (!staysDeleted && this.state.access !== "open") this.set({ access: "open" });
      return response;
    } catch (error) {
      const { access } = error as RouteError;
      if (!access) throw error;
      // To another user, the route denies this user's chat.
      const newest = read(USER_KEY);
      const isReplaced = access === "denied" && newest && newest !== (this.user ?? newest);
      const staysDeleted = access === "denied" && this.state.access === "deleted";
      this.empty(isReplaced ? "other-user" : staysDeleted ? "deleted" : access);
      throw isReplaced ? refusal("other-user") : error;
    }
  }

  private noteUser(user: string): void {
    if (!user && this.user) throw refusal("signed-out"); // Anybody may read a public chat.
    if (!user) return;
    this.user ??= user;
    if (user !== this.user) throw refusal("other-user");
    if (this.hasAnnouncedUser) return;
    this.hasAnnouncedUser = true;
    this.typed.open(user);
    write(USER_KEY, user);
  }

  private noteDeleted(): void {
    this.typed.clear();
    const wasShown = this.page.messages.length > 0;
    this.empty("deleted");
    if (wasShown) announceRemoval({ url: this.url });
  }

  /** Another page has seen messages go. This one may be hidden, or have lost its connection. */
  private noteRemoval(removal: Removal): void {
    if (removal.url !== this.url) return;
    const { pageCount } = this;
    const dropIfMissed = () => {
      const isShown = this.page.messages.some((message) => isAmong(removal, message));
      if (pageCount === this.pageCount && (isShown || !pageCount)) this.drop(removal);
    };
    if (this.state.isCurrent && !this.state.isOffline) setTimeout(dropIfMissed, SAME_EVENT_MS);
    else dropIfMissed();
  }

  /** Stop drawing messages, and the title that may quote them, until the route sends a whole page. */
  private drop({ seqs }: Pick<Removal, "seqs">): void {
    const { messages, chat } = this.page;
    const kept = messages.filter((message) => !isAmong({ seqs }, message));
    this.page = seqs ? { ...this.page, messages: kept, chat: { ...chat, title: null } } : EMPTY;
    this.dropped = { seqs: seqs && this.dropped.seqs?.concat(seqs) };
    this.set({ isCurrent: this.state.access !== "open" });
    this.connection.renew();
  }

  /** A whole page has replaced the messages `before`. */
  private noteReplaced(before: UIMessage[]): void {
    this.pageCount++;
    this.dropped = { seqs: [] };
    const { messages } = this.page;
    const removed = removedFrom(before, messages);
    // The draft of an edit has the words of its question. A change of the branch leaves it, but
    // only an erasure leaves a placeholder or the next message.
    const seqs = new Set(messages.map(seqOf));
    for (const message of removed.filter(({ id }) => this.typed.hasDraft(id))) {
      const next = before[before.indexOf(message) + 1] ?? message;
      if (seqs.has(seqOf(message)) || seqs.has(seqOf(next))) this.typed.endDraft(message.id);
    }
    if (removed.length) announceRemoval({ url: this.url, seqs: removed.map(seqOf) });
  }

  private noteStorage({ key, newValue }: StorageEvent): void {
    if (key !== USER_KEY) return this.typed.noteItem(key ?? "", "sending");
    if (!newValue) {
      this.hasAnnouncedUser = false;
      this.empty("signed-out");
    }
    this.connection.renew(); // Only the route knows whom it serves now.
  }

  private empty(access: Access): void {
    this.page = EMPTY;
    this.connection.forgetPosition();
    this.set({ access, isCurrent: true, isOffline: false });
  }

  private async apply(event: string, data: unknown, signal: AbortSignal): Promise<void> {
    if (event === "deleted") return this.noteDeleted();
    let page = withEvent(this.page, event, data);
    // A new page has only the newest messages, and none that is shown may vanish.
    while (event === "page" && (page.previous ?? 0) > oldestSeq(this.page)) {
      page = withOlder(page, await this.read(page.previous!, signal));
    }
    signal.throwIfAborted();
    const before = this.page.messages;
    this.page = page;
    if (event === "page") this.noteReplaced(before);
    this.typed.settle(page.messages);
    if (event === "page" && page.messages.length) {
      // A sent question that a whole page lacks is on another branch.
      const sent = this.typed.pending.filter(({ status }) => status === "sent");
      for (const { message } of sent) this.typed.remove(message.id);
    }
    this.set({ isCurrent: true });
  }

  private set(change: Partial<LiveState<M>>): void {
    const state = { ...this.state, ...(this.page as ChatPage<M>), ...change };
    const { pending, drafts, attached } = this.typed;
    const editedId = state.messages.findLast(({ id }) => this.typed.hasDraft(id))?.id ?? "";
    const typed = { pending, drafts, draftFiles: attached.files, editedId };
    this.state = { ...state, ...(state.access === "other-user" ? NOTHING_TYPED : typed) };
    this.listeners.forEach((listener) => listener(this.state));
  }
}

/** A stored file has a link, which an edit keeps unless it changes the file. */
function hasSameContent(stored: UIMessage, edited: UIMessage): boolean {
  const contentOf = ({ parts }: UIMessage) =>
    JSON.stringify(parts.map(({ type, text, url, data }: any) => [type, text, url, data]));
  return contentOf(stored) === contentOf(edited);
}

const NOTHING_TYPED = { pending: [], drafts: {}, draftFiles: {}, editedId: "" };
