/** The only way to the store. `openChat` and `myChats` reach nothing but the current user's chats. */

import "server-only";
import { createHash } from "node:crypto";
import { type Context, historyToolSet, Store, type Takeover } from "contextstore-client";
import { type ChatRequest, respond } from "contextstore-client/ai-sdk";
import { cookies } from "next/headers";
import { notFound } from "next/navigation";
import { ask, chooseModel, tools } from "./model";
import { currentUser } from "./user";

/** Reads CONTEXTSTORE_URL and CONTEXTSTORE_API_KEY. */
export const store = new Store({
  app: "shop",
  shutdownMs: Number(process.env.SHUTDOWN_MS ?? 20_000),
});

// Next.js loads this module once for each of its bundles, and each copy has answers of its own.
const stores: Store[] = ((globalThis as { chatStores?: Store[] }).chatStores ??= []);
stores.push(store);

export const closeStores = () => Promise.all(stores.map((each) => each.close()));

/** How a page reads messages. */
export const PAGE = { limit: 30 };

const recall = { scope: "user" };

/** Whether the model remembers the user's other chats. Keep this with your user's settings. */
export async function hasMemory() {
  return (await cookies()).get("memory")?.value === "on";
}

/**
 * A chat of the current user. The id of its context begins with the user, so another user who has
 * the same link gets an empty chat.
 */
export async function openChat(id: string) {
  if (typeof id !== "string" || !/^[\w-]{1,64}$/.test(id)) notFound();
  const user = await currentUser();
  // A user's id may have characters that the id of a context cannot have.
  const owner = createHash("sha256").update(user.id).digest("hex").slice(0, 24);
  const policy = { strategy: "auto", ...((await hasMemory()) && { recall }) } as const;
  const { settings } = await chooseModel();
  const contextId = `${owner}:${id}`;
  // With the tools, the window that a page shows is the one that the model gets.
  return store.context(contextId, {
    ...settings,
    tools: toolsOf(store.context(contextId), await hasMemory()),
    policy,
    metadata: { user: user.id },
  });
}

/** The model's tools in a chat. */
function toolsOf(chat: Context, remembers: boolean) {
  return { ...tools, ...(remembers && historyToolSet(chat, { profile: true })) };
}

/**
 * Answer a page's request, or go on with the answer of a server that has gone. A takeover has no
 * cookies, so `data` has all that the answer needs of them.
 */
export function answer(
  chat: Context,
  request: ChatRequest | Takeover,
  data: { remembers: boolean },
  waitUntil?: (stored: Promise<unknown>) => void,
) {
  return respond(chat, request, ask, {
    tools: toolsOf(chat, data.remembers),
    safeTools: ["track", "search_history", "read_message"], // Never a refund.
    data,
    waitUntil,
    messageMetadata({ part }) {
      if (part.type !== "finish") return undefined;
      const { inputTokens: input = 0, outputTokens: output = 0 } = part.totalUsage;
      return { usage: { input, output } };
    },
  });
}

/** All chats of the current user. */
export async function myChats() {
  const metadata = { user: (await currentUser()).id };
  return {
    page: (cursor?: string) => store.listPage({ metadata, newestFirst: true, limit: 30, cursor }),
    search: (text: string) => store.search(text, { metadata, perContext: 1, limit: 20 }),
    profile: () => store.profile(metadata),
    remember: (text: string, replaces: number[]) => store.remember(metadata, text, { replaces }),
    forget: (id: number) => store.forget(metadata, id),
    export: () => store.export({ metadata }),
    erase: () => store.erase({ metadata }),
  };
}
