/** What is remembered about the user of a conversation. */

import { useState } from "preact/hooks";

import type { Profile } from "../../../clients/typescript/src/api.js";
import { addressOf } from "../address.ts";
import { call, type ContextResponse } from "../api.ts";
import { DialogButton, useAction } from "../dialog.tsx";
import { useScope } from "../key.tsx";
import { announceChange, Failure, usePolled } from "../polling.tsx";
import { moment, number } from "../words.ts";

const REFRESH_MS = 10_000;
const POLICY_REFRESH_MS = 60_000;

export function ProfileButton({ context }: { context: ContextResponse }) {
  const { policy } = context;
  const read = async () =>
    policy.ref ? call<typeof policy>("GET", `/policies/${encodeURIComponent(policy.ref)}`) : null;
  const named = usePolled(read, [policy.ref], POLICY_REFRESH_MS);
  const scope = (policy.recall ?? (named.isCurrent ? named.value?.recall : undefined))?.scope;
  const user = scope && context.metadata[scope];
  if (!user && user !== 0) return null;
  // The id names the tenant. As `context`, it would make this conversation a fact's source.
  const query = { [`metadata.${scope}`]: `${user}`, prefix: context.id };
  return (
    <DialogButton class="link" label="profile" title="The user's profile">
      {(close) => <Entries query={query} close={close} />}
    </DialogButton>
  );
}

function Entries({ query, close }: { query: Record<string, string>; close: () => void }) {
  const polled = usePolled(() => call<Profile>("GET", "/profile", { query }), [query], REFRESH_MS);
  const profile = polled.value;
  const mayWrite = useScope("write");
  const [draft, setDraft] = useState({ text: "", replaces: [] as number[] });
  const { alert, isBusy, run } = useAction();
  const load = () => {
    announceChange();
    setDraft({ text: "", replaces: [] });
  };
  const save = run(() => call("POST", "/profile", { query, body: draft }).then(load));
  if (!profile) return <Failure of={polled} />;
  const chars = profile.entries.reduce((sum, { text }) => sum + [...text].length, 0);
  return (
    <>
      <p>
        Each new conversation of this user opens with these facts: {number(chars)} of{" "}
        {number(profile.chars_max)} characters. Forgetting one also keeps its sources from other
        conversations.
      </p>
      <ul class="profile" aria-label="Facts">
        {profile.entries.map(({ id, text, inserted_at, sources }) => (
          <li key={id}>
            <span>{text}</span>
            <time class="quiet">{moment(inserted_at)}</time>
            {sources.map(({ context_id, seq }) => (
              <a href={addressOf({ id: context_id, message: seq })} onClick={close}>
                source
              </a>
            ))}
            {mayWrite && (
              <>
                <button class="link" onClick={() => setDraft({ text, replaces: [id] })}>
                  Edit
                </button>
                <button
                  class="link"
                  disabled={isBusy}
                  onClick={run(() => call("DELETE", `/profile/${id}`, { query }).then(load))}
                >
                  Forget
                </button>
              </>
            )}
          </li>
        ))}
      </ul>
      {mayWrite && (
        <form class="fields" onSubmit={save}>
          <label>
            Fact
            <input
              required
              value={draft.text}
              onInput={({ currentTarget }) => setDraft({ ...draft, text: currentTarget.value })}
            />
          </label>
          <button disabled={isBusy}>{draft.replaces.length ? "Save" : "Add"}</button>
        </form>
      )}
      <Failure of={polled} />
      {alert}
    </>
  );
}
