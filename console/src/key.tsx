/** Asks for the API key, and knows what it may do. */

import { createContext, type TargetedSubmitEvent } from "preact";
import { useContext, useLayoutEffect, useRef, useState } from "preact/hooks";

import type { KeyResponse } from "./api.ts";

/** What the node says about the key. Without keys, it grants every scope. */
export const Access = createContext<KeyResponse | undefined>(undefined);

export const useScope = (scope: "write" | "admin") =>
  useContext(Access)?.scopes.includes(scope) ?? false;

interface Props {
  isWrong: boolean;
  onKey: (key: string) => void;
}

export function KeyForm({ isWrong, onKey }: Props) {
  const field = useRef<HTMLInputElement>(null);
  const [error, setError] = useState(isWrong ? "The node does not know this key." : "");
  // Browsers follow `autofocus` only once, but a wrong key shows the form again.
  useLayoutEffect(() => field.current!.focus(), []);
  const submit = (event: TargetedSubmitEvent<HTMLFormElement>) => {
    event.preventDefault();
    // A key that was copied from a chat or a document may bring invisible characters along.
    const key = `${new FormData(event.currentTarget).get("key")}`.replace(/[\s\p{Cf}]/gu, "");
    if (/^[!-~]+$/.test(key)) onKey(key);
    else setError("This has characters that no key has. Copy the key again.");
  };
  return (
    <main class="key">
      <form onSubmit={submit}>
        <h1>Context Store</h1>
        <label for="key">API key</label>
        <input
          ref={field}
          id="key"
          name="key"
          type="password"
          autocomplete="off"
          placeholder="cs_…"
          aria-describedby="about"
          required
        />
        <button class="main">Open</button>
        {error && <p role="alert">{error}</p>}
        <p id="about" class="quiet">
          The key stays in this tab and is gone when you close it. <code>contextstore keys</code>{" "}
          creates one.
        </p>
      </form>
    </main>
  );
}
