/** Checks who may use a chat. The store does not know an app's users, so its metadata names them. */

import type { Context } from "../context.js";
import type { Settings } from "../settings.js";
import type { Store } from "../store.js";
import { loadInfo } from "./history.js";

/**
 * Return a chat if this user may use it. Its owner is the `user` in its metadata, and everybody may
 * read it if that has `visibility: "public"`. Such a visitor gets only the visible conversation.
 *
 * @param user - Undefined for a visitor who is not signed in.
 * @param access - `create` is like `write`, but also begins a missing chat, which the user then owns.
 *   `follow` is like `read`, but lets the route with `follow` wait for a missing chat.
 * @param settings - The settings for `Store.context`.
 * @returns Undefined if the chat is missing, deleted or somebody else's.
 * @throws `Unavailable` if the store does not respond within five seconds.
 */
export async function openChat(
  store: Store,
  id: string,
  user: string | undefined,
  access: "read" | "follow" | "write" | "create",
  settings: Settings = {},
): Promise<Context | undefined> {
  // This metadata only fills missing fields, so of two users who begin one id, the first owns it.
  const chat = store.context(id, { ...settings, metadata: { ...settings.metadata, user } });
  const info = (await loadInfo(chat)) ?? (user && access === "create" && (await chat.update()));
  if (!info && access === "follow") {
    // Only the routes for pages take this, so the node refuses every other call.
    chat.incarnation = "none";
    chat.view = { incarnation: "none" };
    return chat;
  }
  if (!info || info.status !== "active") return undefined;
  chat.incarnation = info.incarnation;
  if (user && info.metadata.user === user) return chat;
  const isReading = access === "read" || access === "follow";
  if (!isReading || info.metadata.visibility !== "public") return undefined;
  chat.view = { visitor: "true" };
  return chat;
}
