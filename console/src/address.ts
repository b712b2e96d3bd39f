/** What an address shows: `/#/chat-1`, with `?version=5`, `?branch=3` or `?message=7`. */

export interface Place {
  /** The conversation; empty for none. */
  id: string;
  /** The version of its window, null for the present one. */
  version: number | null;
  /** A message of the branch to look at, null for the branch of the window. */
  branch: number | null;
  /** A message of the active branch to go to. */
  message: number | null;
}

export function placeOf(hash: string): Place {
  const [path = "", query] = hash.replace(/^#[^/]*\/?/, "").split("?");
  const [version, branch, message] = ["version", "branch", "message"].map((name) => {
    const value = Number(new URLSearchParams(query).get(name));
    return value > 0 ? value : null;
  });
  let id = path;
  try {
    id = decodeURIComponent(path);
  } catch {
    // Someone has typed it. The node says what is wrong with it.
  }
  return { id, version: version!, branch: version ? null : branch!, message: message! };
}

export function addressOf({ id = "", version, branch, message }: Partial<Place>): string {
  const query = version
    ? `?version=${version}`
    : branch
      ? `?branch=${branch}`
      : message
        ? `?message=${message}`
        : "";
  return `#/${encodeURIComponent(id)}${query}`;
}
