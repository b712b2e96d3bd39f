/** What a message has besides its parts: metadata such as a rating, and usage. And its erasure. */

import { useState } from "preact/hooks";

import { call, type Message, pathOf } from "../api.ts";
import { DialogButton, useAction } from "../dialog.tsx";
import { useScope } from "../key.tsx";
import { CAUSE, ERROR, MARKS } from "../marks.ts";
import { announceChange } from "../polling.tsx";
import { number } from "../words.ts";
import { HidingButtons } from "./hiding.tsx";
import { UsageTable } from "./usage.tsx";

/** Fields that the node and the clients write. Of these, `Facts` shows the reasons. */
const OWN_FIELDS = [...MARKS, "audience", "incomplete", "model"];
const REASONS = [ERROR, CAUSE, "withdrawn", "refused"];
const FIELDS_MAX = 4;

interface Props {
  id: string;
  message: Message;
}

/** One line below a message. */
export function Facts({ message: { metadata, usage } }: Pick<Props, "message">) {
  const reasons = Object.entries(metadata).filter(([name]) => REASONS.includes(name));
  const others = Object.entries(metadata)
    .filter(([name, value]) => !OWN_FIELDS.includes(name) && typeof value !== "object")
    .slice(0, FIELDS_MAX);
  const fields = [...reasons, ...others];
  if (!fields.length && !usage) return null;
  return (
    <p class="facts">
      {fields.map(([name, value]) => (
        <span key={name} class={REASONS.includes(name) ? "field reason" : "field"}>
          {name}: <b>{`${value}`}</b>
        </span>
      ))}
      {usage && (
        <span>
          {usage.model} · {number(usage.input_tokens)} in, {number(usage.output_tokens)} out
        </span>
      )}
    </p>
  );
}

export function DetailsButton({ id, message }: Props) {
  const { metadata, seq, usage } = message;
  const path = `${pathOf(id)}/messages/${seq}`;
  const mayWrite = useScope("write");
  return (
    <DialogButton class="link details" label="Details" title={`Message ${number(seq)}`}>
      {(close) => (
        <>
          {usage && <UsageTable usage={{ [usage.model]: usage }} />}
          <h3>Metadata</h3>
          <pre tabIndex={0}>{JSON.stringify(metadata, null, 2)}</pre>
          {mayWrite && (
            <>
              <FieldForm path={path} />
              <HidingButtons id={id} message={message} onDone={close} />
              <Erasure path={path} onErased={close} />
            </>
          )}
        </>
      )}
    </DialogButton>
  );
}

/** The stream brings the result, here and in `Erasure`. */
function FieldForm({ path }: { path: string }) {
  const [name, setName] = useState("rating");
  const [value, setValue] = useState("");
  const { alert, isBusy, run } = useAction();
  const body = { metadata: { [name]: value || null } };
  return (
    <form class="fields" onSubmit={run(() => call("PATCH", `${path}/metadata`, { body }))}>
      <label>
        Field
        <input required value={name} onInput={(event) => setName(event.currentTarget.value)} />
      </label>
      <label>
        Text; none removes the field
        <input value={value} onInput={(event) => setValue(event.currentTarget.value)} />
      </label>
      <button disabled={isBusy}>Save</button>
      {alert}
    </form>
  );
}

function Erasure({ path, onErased }: { path: string; onErased: () => void }) {
  const [isAsked, setAsked] = useState(false);
  const { alert, isBusy, run } = useAction();
  const erase = run(async () => {
    await call("DELETE", path);
    announceChange(); // The list may show its text.
    onErased();
  });
  return (
    <>
      <footer>
        <button aria-expanded={isAsked} onClick={() => setAsked(!isAsked)}>
          {isAsked ? "Keep it" : "Erase this message…"}
        </button>
        {isAsked && (
          <>
            <button class="danger" disabled={isBusy} onClick={erase}>
              Erase for good
            </button>
            <p>
              Its text, files and metadata leave all windows, summaries and the archive. This cannot
              be undone. It also leaves the owner's public forks. Other forks keep their copies:
              erase it there too.
            </p>
          </>
        )}
      </footer>
      {alert}
    </>
  );
}
