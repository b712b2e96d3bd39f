/** What an address shows: `/#/chat-1`, with parameters as in `?answer=8&message=7&raw=1`. */

import { createContext } from "preact";
import { useContext } from "preact/hooks";

export interface Place {
  /** The conversation; empty for none. */
  id: string;
  /** A message of the model, to look at the request that was made for it. */
  answer: number | null;
  /** Or the version of a window. Without both, it is the present window. */
  version: number | null;
  /** A message of the branch to look at, null for the branch of the window. */
  branch: number | null;
  /** A message of that branch to go to. */
  message: number | null;
  /** Whether texts are shown as the model reads them, instead of as Markdown. */
  raw: boolean;
}

const NUMBERS = ["answer", "version", "branch", "message"] as const;

export function placeOf(hash: string): Place {
  const [path = "", search] = hash.replace(/^#[^/]*\/?/, "").split("?");
  const query = new URLSearchParams(search);
  const [answer, version, branch, message] = NUMBERS.map((name) => {
    const value = Number(query.get(name));
    return value > 0 ? value : null;
  });
  let id = path;
  try {
    id = decodeURIComponent(path);
  } catch {
    // Someone has typed it. The node says what is wrong with it.
  }
  const numbers = { answer: answer!, version: version!, branch: branch!, message: message! };
  return { id, ...numbers, raw: query.has("raw") };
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
