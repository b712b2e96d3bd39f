/** The users for whom an app makes its calls. The node checks what each may do. */

import type { ContextResponse } from "./api.js";

/** A user of your app. Ids are compared as texts, so 42 and "42" are the same user. */
export type UserId = string | number | bigint;

/** For whom a handle makes all its calls. */
export interface Checked {
  /** Empty for somebody who is not signed in. */
  user: string | number;
  role?: ContextResponse["role"];
}

/**
 * Return an id as JSON has it, or "" for none. Throws `TypeError` for anything else, because two
 * users may have the same text of an object, or the same rounded number.
 */
export function userId(user: unknown): string | number {
  if (typeof user === "string" || Number.isSafeInteger(user)) return user as string | number;
  if (typeof user === "bigint") return `${user}`;
  if (user === undefined || user === null) return "";
  const given = typeof user === "number" ? user : `of the type ${typeof user}`;
  throw new TypeError(`The id of a user is a string, a safe integer or a bigint, not ${given}.`);
}

/** As `userId`, where a missing id must not come to mean everybody. */
export function requiredUserId(user: unknown): string | number {
  const id = userId(user);
  if (id === "") throw new TypeError("The id of a user must not be missing or empty.");
  return id;
}
