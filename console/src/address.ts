/** What an address shows: `/#/chat-1?version=5`, or `/#/chat-1?branch=3`. */

export interface Place {
  /** The conversation; empty for none. */
  id: string;
  /** The version of its window, null for the present one. */
  version: number | null;
  /** A message of the branch to look at, null for the branch of the window. */
  branch: number | null;
}

export function placeOf(hash: string): Place {
  const [path = "", query] = hash.replace(/^#[^/]*\/?/, "").split("?");
  const [version, branch] = ["version", "branch"].map((name) => {
    const value = Number(new URLSearchParams(query).get(name));
    return value > 0 ? value : null;
  });
  let id = path;
  try {
    id = decodeURIComponent(path);
  } catch {
    // Someone has typed it. The node says what is wrong with it.
  }
  return { id, version: version!, branch: version ? null : branch! };
}

export function addressOf({ id = "", version, branch }: Partial<Place>): string {
  const query = version ? `?version=${version}` : branch ? `?branch=${branch}` : "";
  return `#/${encodeURIComponent(id)}${query}`;
}
