/** What an address shows: `/#/chat-1`, with any of `?version=5&branch=3&message=7&raw=1`. */

import { createContext } from "preact";
import { useContext } from "preact/hooks";

export interface Place {
  /** The conversation; empty for none. */
  id: string;
  /** The version of its window, null for the present one. */
  version: number | null;
  /** A message of the branch to look at, null for the branch of the window. */
  branch: number | null;
  /** A message of that branch to go to. */
  message: number | null;
  /** Whether texts are shown as the model reads them, instead of as Markdown. */
  raw: boolean;
}

const NUMBERS = ["version", "branch", "message"] as const;

export function placeOf(hash: string): Place {
  const [path = "", search] = hash.replace(/^#[^/]*\/?/, "").split("?");
  const query = new URLSearchParams(search);
  const [version, branch, message] = NUMBERS.map((name) => {
    const value = Number(query.get(name));
    return value > 0 ? value : null;
  });
  let id = path;
  try {
    id = decodeURIComponent(path);
  } catch {
    // Someone has typed it. The node says what is wrong with it.
  }
  return { id, version: version!, branch: branch!, message: message!, raw: query.has("raw") };
}

export function addressOf(place: Partial<Place>): string {
  const given = [...NUMBERS, "raw" as const].filter((name) => place[name]);
  const query = given.map((name) => `${name}=${Number(place[name])}`).join("&");
  return `#/${encodeURIComponent(place.id ?? "")}${query && `?${query}`}`;
}

/** The place that the console shows. */
export const Here = createContext(placeOf(""));

/** Gives the address of a message. In the open conversation, it stays with the shown window. */
export function useMessageAddress() {
  const here = useContext(Here);
  return (id: string, message: number | null, rest?: Partial<Place>) =>
    addressOf({ ...(id === here.id && { ...here, ...rest }), id, message });
}
