/**
 * Tells what a question from the browser is: a new question, an edit, or a repeat.
 *
 * `useChat` sends an edit under the id of the old question, but an id names one stored message. So
 * each later version is stored as `ID~edit~SEQ`, and a page may know it by the id of any version.
 */

import type { UIMessage } from "ai";
import type { Message, Part } from "../api.js";
import type { Context } from "../context.js";
import { Conflict, NotFound } from "../errors.js";
import { newKey, toHex } from "../exchange.js";
import { BadRequest } from "./browser.js";
import { ENDING } from "./forms.js";

const HIDDEN = "This question is hidden from the model. Show it first.";
const EDIT = "~edit~";
/** How many of the browser's last messages may be missing from the store after failed requests. */
const UNKNOWN_MAX = 20;

/** Describes whether a question is new, edited, or sent again for another answer. */
export interface Asking {
  isEdit: boolean;
  /** Whether the user asked to regenerate the answer. */
  isAgain: boolean;
  /** The ids of the browser's messages before the question. Set only with the option `branches`. */
  path?: string[];
}

/** Where to append a question that does not continue the active branch. */
interface Position {
  parent?: number;
  replaces?: number;
}

/** The fields of a request to begin a turn that give a new `message`, or name a stored one. */
export type Question =
  ({ message: UIMessage } & Position) | { question: number; regenerate?: string };

/** Return how to begin a question's turn. Throws `BadRequest` and `Conflict`. */
export async function placeQuestion(
  chat: Context,
  question: UIMessage,
  { isEdit, isAgain, path }: Asking,
): Promise<Question> {
  const stored = async ({ seq, hidden }: Message) => {
    if (isAgain && hidden) throw new Conflict(HIDDEN);
    // The requests of `regenerate` all look alike, so a repeat cannot be recognized.
    const isNew = isAgain && !(await hasBrokenAnswer(chat, seq));
    return { question: seq, regenerate: isNew ? newKey() : undefined };
  };
  const found = isEdit || isAgain || path ? await findVersions(chat, question.id) : undefined;
  if (!found) return { message: question, ...(path && (await positionAfter(chat, path))) };
  const { named, active, head_seq, last_seq } = found;
  if (named.role !== "user") throw new BadRequest("Only a user's message can be edited.");

  if (isEdit) {
    const isRepeated = active && active.seq !== named.seq && head_seq <= active.seq + 1;
    if (isRepeated && (await isSame(active, question))) return stored(active);
  } else {
    if (active && (await isSame(active, question))) return stored(active);
    if (await isSame(named, question)) {
      if (isAgain && named.hidden) throw new Conflict(HIDDEN);
      await chat.stop();
      await chat.switchBranch({ through: named.seq });
      return stored(named);
    }
    // The page still has the erased words. Only an edit may store them again.
    if (named.erased || active?.erased) {
      throw new Conflict("This question was erased. Load the messages again.");
    }
  }
  const id = `${firstId(question.id)}${EDIT}${last_seq + 1}`;
  return { message: { ...question, id }, replaces: named.seq };
}

/**
 * Whether a question's answer has failed. `regenerate` is then the page's button for a retry, which
 * must not take later messages off the page.
 */
async function hasBrokenAnswer(chat: Context, seq: number): Promise<boolean> {
  const { messages } = await chat.page({ afterSeq: seq, media: "reference" });
  const ending = messages.find(({ metadata }) => metadata[ENDING])?.metadata[ENDING];
  return ending === "failed" || ending === "abandoned";
}

/** The message with this id, and the version of it that the active branch has, if any. */
async function findVersions(chat: Context, id: string) {
  let named: Message;
  try {
    named = await chat.messageById(id);
  } catch (error) {
    if (!(error instanceof NotFound)) throw error;
    // In the format `ai-sdk`, a message without an id is named by its seq.
    const seq = Number(/^seq-([1-9]\d{0,14})$/.exec(id)?.[1]);
    const options = { afterSeq: seq - 1, limit: 1, branch: "all", media: "reference" } as const;
    const [message] = seq ? (await chat.page(options)).messages : [];
    if (!message) return undefined;
    named = message;
  }
  const page = await chat.page({ afterSeq: named.seq - 1, limit: 1, media: "reference" });
  const active = page.messages.find(
    (each) => firstId(each.id ?? `seq-${each.seq}`) === firstId(id),
  );
  return { ...page, named, active };
}

/**
 * Return the position after the last stored message of `path`, or undefined if that is the end of
 * the active branch.
 */
async function positionAfter(chat: Context, path: string[]): Promise<Position | undefined> {
  let afterSeq = 0;
  for (const [index, id] of [...path].reverse().entries()) {
    if (index === UNKNOWN_MAX)
      throw new Conflict("These messages are not stored. Load them again.");
    const found = typeof id === "string" && id ? await findVersions(chat, id) : undefined;
    if (!found) continue;
    if (!found.active) return { parent: found.named.seq };
    afterSeq = found.active.seq;
    break;
  }
  // Instructions that the server has added stay.
  const next = (await chat.page({ afterSeq, media: "reference" })).messages.find(isSaid);
  return next && { replaces: next.seq };
}

/** Whether a message is a question or an answer. */
function isSaid({ role }: Message): boolean {
  return role === "user" || role === "assistant";
}

function firstId(id: string): string {
  return id.split(/~(?:edit|copy)~/)[0]!; // The node makes copies, at a regeneration.
}

/** Whether a stored message and a question have the same text, files and data. */
async function isSame(stored: Message, question: UIMessage): Promise<boolean> {
  const content = async (parts: Part[]) => {
    const each = async ({ text, url, data }: any) => [text, url && (await toHash(url)), data];
    return JSON.stringify(await Promise.all(parts.map(each)));
  };
  return (await content(stored.parts)) === (await content(question.parts));
}

/** Return a file's SHA-256, to compare inline files with references. Other URLs are unchanged. */
async function toHash(url: string): Promise<string> {
  if (!url.startsWith("data:")) return url.replace(/^\/v1\/contexts\/[^/]+\/files\//, "");
  const file = await fetch(url).catch(() => undefined);
  if (!file) return url;
  return toHex(new Uint8Array(await crypto.subtle.digest("SHA-256", await file.arrayBuffer())));
}
