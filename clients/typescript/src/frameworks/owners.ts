/** Opens a chat for one of an app's users. The node checks each call (docs/api/contexts.md). */

import type { ContextResponse } from "../api.js";
import type { Context } from "../context.js";
import { mayBeId } from "../context-ids.js";
import { Deleted, InvalidRequest, NotFound } from "../errors.js";
import { read } from "../exchange.js";
import type { Settings } from "../settings.js";
import type { Store } from "../store.js";
import { type UserId, userId } from "../users.js";
import { loadInfo } from "./history.js";

const ACCESS = ["read", "follow", "write", "create"] as const;

/**
 * Return a chat for one of your users: its owner, who is the `user` in its metadata, or a member.
 * Everybody may read it if that has `visibility: "public"`, and gets only the visible conversation.
 * Every call of this handle gets only what that user may have.
 *
 * @param user - Undefined for a visitor who is not signed in.
 * @param access - `create` is like `write`, but also begins a missing chat, which the user then owns.
 *   `follow` is like `read`, but lets the route with `follow` wait for a missing chat.
 * @param settings - The settings for `Store.context`.
 * @returns Undefined if the chat is missing, deleted or somebody else's, or if no chat can have
 *   this id. So `id` may come straight from a page's request.
 * @throws `TypeError` if `user` is not a string, a safe integer or a bigint.
 * @throws `Unavailable` if the store does not respond within five seconds.
 */
export async function openChat(
  store: Store,
  id: string,
  user: UserId | null | undefined,
  access: (typeof ACCESS)[number],
  settings: Settings = {},
): Promise<Context | undefined> {
  if (!ACCESS.includes(access)) throw new TypeError(`access is one of: ${ACCESS.join(", ")}.`);
  const asking = { user: userId(user) };
  if (!mayBeId(id)) return undefined;
  const unchecked = store.context(id, settings);
  const chat = unchecked.checkedFor(asking);
  let info: ContextResponse | undefined;
  try {
    info = await loadInfo(chat);
  } catch (error) {
    if (error instanceof InvalidRequest && error.details.field === "id") return undefined;
    throw error;
  }
  // To a user, the chat of another looks missing too.
  if (!info && access === "follow" && !(await loadInfo(unchecked))) {
    return chat.checkedFor(asking, "none");
  }
  if (!info && access === "create") info = await create(chat, asking.user);
  if (info?.status !== "active") return undefined;
  if (info.role === "visitor" && (access === "write" || access === "create")) return undefined;
  return chat.checkedFor({ ...asking, role: info.role }, info.incarnation);
}

/** Returns undefined if the node refuses, as when the id is another user's. */
async function create(chat: Context, user: string | number): Promise<ContextResponse | undefined> {
  const metadata = { ...chat.fields.metadata, user };
  try {
    return read(await chat.create({ ...chat.fields, metadata }));
  } catch (error) {
    if (!(error instanceof NotFound || error instanceof Deleted)) throw error;
    return undefined;
  }
}
