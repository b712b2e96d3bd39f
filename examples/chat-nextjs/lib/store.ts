/** The only way to the store. `openChat` and `myChats` reach nothing but the current user's chats. */

import "server-only";
import { createHash } from "node:crypto";
import { type Context, historyToolSet, Store } from "contextstore-client";
import { cookies } from "next/headers";
import { notFound } from "next/navigation";
import { chooseModel, tools } from "./model";
import { currentUser } from "./user";

/** Reads CONTEXTSTORE_URL and CONTEXTSTORE_API_KEY. */
const store = new Store();

/** How a page reads messages. It loads their files one by one. */
export const PAGE = { limit: 30, media: "reference" } as const;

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
    tools: await toolsOf(store.context(contextId)),
    policy,
    metadata: { user: user.id },
  });
}

/** The model's tools in a chat. */
export async function toolsOf(chat: Context) {
  return { ...tools, ...((await hasMemory()) && historyToolSet(chat, { profile: true })) };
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
