"use server";

// What a page may do. Anyone can call these with any arguments: `openChat` and `myChats` keep each
// of them to the current user's chats.

import { type ContextResponse, InvalidRequest } from "contextstore-client";
import { loadInfo, stop } from "contextstore-client/ai-sdk";
import { refresh } from "next/cache";
import { cookies } from "next/headers";
import { myChats, openChat } from "@/lib/store";

const RESULTS_MAX = 20;

/** A page of the sidebar. */
export async function listChats(cursor?: string) {
  const { contexts, next_cursor } = await (await myChats()).page(cursor);
  return { chats: contexts.map(listed), cursor: next_cursor };
}

/** The chats that have some of these words, the best first, each with its best passage. */
export async function searchChats(text: string) {
  const results = await (await myChats()).search(`${text}`, RESULTS_MAX + 1);
  const found = results.slice(0, RESULTS_MAX).map(async ({ context_id, snippet, highlights }) => {
    const chat = await openChat(context_id, "follow");
    const info = chat && (await loadInfo(chat)); // It may have been deleted since.
    return info ? [{ ...listed(info), snippet: snippet ?? "", highlights }] : [];
  });
  const hasMore = results.length > RESULTS_MAX;
  return { chats: (await Promise.all(found)).flat(), hasMore, isComplete: results.complete };
}

async function myChat(id: string) {
  const chat = await openChat(id, "write");
  if (!chat) throw new Error("There is no such chat.");
  return chat;
}

function listed({ id, metadata, preview }: ContextResponse) {
  return { id, title: `${metadata.title || preview || "Untitled chat"}` };
}

/** Without a title, a chat is named by its first question. */
export async function renameChat(id: string, title: string) {
  const chat = await myChat(id);
  await chat.update({ metadata: { title: [...title.trim()].slice(0, 200).join("") || null } });
  return listed(await chat.info());
}

export async function deleteChat(id: string) {
  await (await openChat(id, "write"))?.delete({ purgeAfter: "30d" });
}

export async function eraseMyData() {
  await (await myChats()).erase();
}

export async function setMemory(isOn: boolean) {
  const options = { httpOnly: true, sameSite: "lax", maxAge: 365 * 24 * 60 * 60 } as const;
  (await cookies()).set("memory", isOn ? "on" : "off", options);
}

/** What a new chat is told of the user. `chat` is the one in which the model has learned it. */
export async function listFacts() {
  return (await (await myChats()).profile()).map(({ id, text, inserted_at, sources }) => {
    return { id, text, day: inserted_at.slice(0, 10), chat: sources.at(-1)?.context_id };
  });
}

/** Adds a fact, or changes the one with this id. Returns why not, if the store refuses it. */
export async function saveFact(text: string, id?: number) {
  try {
    await (await myChats()).remember(`${text}`, id ? [id] : []);
    refresh(); // Otherwise the browser's Back button would show the old list.
  } catch (error) {
    if (error instanceof InvalidRequest) return error.message;
    throw error;
  }
}

export async function forgetFact(id: number) {
  await (await myChats()).forget(id);
  refresh();
}

/** Show another version of a message, with what followed it. */
export async function showVersion(id: string, seq: number) {
  const chat = await myChat(id);
  await stop(chat);
  await chat.switchBranch({ through: Number(seq) });
}

export async function rateMessage(id: string, seq: number, rating: "up" | "down" | null) {
  if (![null, "up", "down"].includes(rating)) throw new Error("A rating is up, down or null.");
  return (await myChat(id)).patchMessageMetadata(Number(seq), { rating });
}

/** Hide a message from the model, or show it again. The id of an answer means all its steps. */
export async function setHidden(id: string, messageId: string, isHidden: boolean) {
  const chat = await myChat(id);
  await (isHidden ? chat.hide(`${messageId}`) : chat.unhide(`${messageId}`));
}

/** The model starts afresh. The user still sees all messages. */
export async function clearContext(id: string) {
  const chat = await myChat(id);
  await stop(chat);
  // The store knows only the newest clear, so the chat's metadata has the ones before it.
  const { metadata, cleared_seq = 0 } = await chat.info();
  await chat.update({ metadata: { clears: [...clearsOf(metadata, cleared_seq), cleared_seq] } });
  await chat.clear();
}

/** Undo the newest clear. */
export async function unclearContext(id: string) {
  const chat = await myChat(id);
  const { metadata, cleared_seq = 0 } = await chat.info();
  await chat.clear({ through: clearsOf(metadata, cleared_seq).at(-1) ?? 0 });
}

function clearsOf(metadata: ContextResponse["metadata"], beforeSeq: number): number[] {
  return ((metadata.clears ?? []) as number[]).filter((seq) => seq < beforeSeq).slice(-20);
}

export async function eraseMessage(id: string, messageId: string) {
  await (await myChat(id)).eraseMessage(`${messageId}`);
}

/** What the model sees now, and the tokens that the chat has used on all branches. */
export async function inspect(id: string) {
  const chat = await myChat(id);
  const [{ usage }, window] = await Promise.all([
    chat.info(),
    chat.context({ explain: true, media: "reference" }),
  ]);
  const { explanation = [], used_tokens, token_budget } = window;
  const isCut = explanation.some(({ state }) => state === "evicted");
  const messages = window.messages.map(({ role, parts, token_count }) => {
    const labels = parts.map((part) =>
      part.type === "step-start" ? "" : (part.text ?? `[${part.type}]`),
    );
    return { role, text: labels.join(" "), token_count };
  });
  const instructions = typeof window.instructions === "string" ? window.instructions : undefined;
  return { instructions, messages, isCut, used_tokens, token_budget, usage };
}

/** Why the model gets nothing of a file of this message, if that is so. */
export async function whyUnseen(id: string, seq: number) {
  const { omitted } = await (await myChat(id)).window("ai-sdk");
  return omitted.find((each) => each.seq === seq && each.code.startsWith("media_"))?.why;
}
