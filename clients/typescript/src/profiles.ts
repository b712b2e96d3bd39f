/** A user's profile: the facts with which each new context of that user opens. */

import type { Profile, ProfileEntry } from "./api.js";
import { buildQuery } from "./context.js";
import { read } from "./exchange.js";
import { ownId } from "./search.js";
import type { Shared } from "./shared.js";

/** Identifies a user by the metadata field that the recall `scope` names: `{ user: "42" }`. */
export type User = Record<string, string | number>;

/** The calls on the profile of a user, who is named by metadata or by the id of a context. */
export function profileCalls({ exchange, prefix }: Shared, user: User | string) {
  const fields = Object.entries(user).map(([name, value]) => [`metadata.${name}`, value]);
  const named = typeof user === "string" ? { context: prefix + user } : Object.fromEntries(fields);
  const query = buildQuery({ prefix, ...named });
  const send = (method: string, id: string, body?: object) =>
    exchange.send({ method, path: `/v1/profile${id}${query}`, body: JSON.stringify(body) });
  const own = (entry: ProfileEntry): ProfileEntry => ({
    ...entry,
    sources: entry.sources.map((at) => ({ ...at, context_id: ownId(at.context_id, prefix) })),
  });
  return {
    entries: async () => (read(await send("GET", "")) as Profile).entries.map(own),
    remember: async (text: string, replaces?: readonly number[]) =>
      own(read(await send("POST", "", { text, replaces }))),
    forget: async (id: number) => void (await send("DELETE", `/${Number(id)}`)),
  };
}
