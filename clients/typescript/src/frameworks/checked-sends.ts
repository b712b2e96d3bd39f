/**
 * Lets `useChat` post a question only after the route has confirmed the page's user and chat.
 *
 * Otherwise a tab that has missed a sign-in would begin a chat with its text for the next user.
 */

import { convertFileListToFileUIParts, generateId, type UIMessage } from "ai";
import type { LivePage } from "./live-page.js";
import { NO_CONNECTION, refusal, type RouteError } from "./route.js";
import { LATE_MS } from "./unsent.js";

/** What `sendMessage` of `useChat` takes. */
export type Question = Partial<UIMessage> & { text?: string; files?: any; messageId?: string };

export class CheckedSends {
  /** The questions whose check is running. `useChat` does not know them yet. */
  private readonly held = new Set<UIMessage>();
  /** Ends with the newest check, so that questions leave in order. */
  private checking: Promise<unknown> = Promise.resolve();

  constructor(private readonly page: LivePage) {}

  get isHolding(): boolean {
    return this.held.size > 0;
  }

  /**
   * Keep a question during its check, and then `post` it. If the check is refused or late, the
   * question stays as unsent, after the message with the id `after`.
   */
  async send(given: Question, after: string | undefined, post: (given: Question) => Promise<void>) {
    const { typed, state } = this.page;
    if (state.access === "other-user") throw refusal("other-user");
    // An app may reset its file input as soon as `sendMessage` returns.
    const isList = given.files && !Array.isArray(given.files);
    if (isList) given = { ...given, files: await convertFileListToFileUIParts(given.files) };
    const message = messageOf(given);
    this.held.add(message);
    typed.keep({ message, isEdit: Boolean(given.messageId), after, at: Date.now() });

    const checks = Promise.all([this.obstacle(), this.checking]);
    this.checking = checks;
    const [obstacle] = await checks;
    this.held.delete(message);
    if (obstacle) return typed.markUnsent(message.id, obstacle);
    typed.remove(message.id); // It is kept again under the id that `useChat` gives it.
    await post(given);
  }

  /** Return why `useChat` must not post now, or "" if it may. */
  async obstacle(): Promise<string> {
    // If the route is away or the sign-in has expired, the post fails too, and `useChat` reports it.
    const check = this.page.checkAccess().then(
      () => "",
      ({ access, message }: RouteError) => (access && access !== "signed-out" ? message : ""),
    );
    // A post to a route that waits for its store could arrive long after a discard or a sign-in.
    let timer: ReturnType<typeof setTimeout> | undefined;
    const late = new Promise<string>((done) => (timer = setTimeout(done, LATE_MS, NO_CONNECTION)));
    return Promise.race([check, late]).finally(() => clearTimeout(timer));
  }
}

function messageOf({ text, files = [], parts, id, messageId, metadata }: Question): UIMessage {
  const texts = text === undefined ? [] : [{ type: "text", text }];
  const own = { id: messageId ?? id ?? generateId(), parts: parts ?? [...files, ...texts] };
  return { ...own, role: "user", metadata };
}
