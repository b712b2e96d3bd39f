/** The audit trail: erasures and administrative calls, the newest first. */

import { useEffect, useState } from "preact/hooks";

import { call } from "../api.ts";
import { useAction } from "../dialog.tsx";
import { count, moment } from "../words.ts";

const PAGE = 30;

interface AuditEvent {
  at: string;
  action: string;
  cause: string;
  outcome: string;
  key_name?: string;
  request_id?: string;
  subject?: string;
  target?: string;
  seq?: number;
  count?: number;
}

interface Page {
  events: AuditEvent[];
  next_cursor: string | null;
}

/** `changes` grows when this page has caused an event. */
export function Audit({ changes }: { changes: number }) {
  const [typed, setTyped] = useState("");
  const [shown, setShown] = useState<Page & { wanted: string }>();
  const { alert, isBusy, run } = useAction();
  const read = (wanted: string, before?: Page) =>
    run(async () => {
      const query = { ...filterOf(wanted), limit: PAGE, cursor: before?.next_cursor };
      const page = await call<Page>("GET", "/audit", { query });
      setShown({ ...page, wanted, events: [...(before?.events ?? []), ...page.events] });
    });
  useEffect(() => void read(shown?.wanted ?? "")(), [changes]);

  return (
    <section>
      <h2>Audit trail</h2>
      <p class="quiet">
        Erasures, exports and administrative calls. An event has no content, and only a hash of an
        id. To find a user's, enter the selector of their erasure or export, such as{" "}
        <code>user=42</code> or <code>prefix=acme:&user=42</code>.
      </p>
      <form class="fields" onSubmit={read(typed.trim())}>
        <label>
          Id of a conversation, or user=42
          <input value={typed} onInput={(event) => setTyped(event.currentTarget.value)} />
        </label>
        <button disabled={isBusy}>Show events</button>
      </form>
      {alert}
      {shown?.events.length === 0 && <p>There are no events.</p>}
      {shown && shown.events.length > 0 && <Events events={shown.events} />}
      {shown?.next_cursor && (
        <button class="link" disabled={isBusy} onClick={read(shown.wanted, shown)}>
          Show earlier events
        </button>
      )}
    </section>
  );
}

/** An id has no `=`. Anything else repeats the selector of an erasure or an export. */
function filterOf(wanted: string): Record<string, string> {
  if (!wanted.includes("=")) return { context_id: wanted };
  const fields = wanted.split("&").map((field) => {
    const [name, ...value] = field.split("=");
    return [name === "prefix" ? name : `metadata.${name}`, value.join("=")];
  });
  return Object.fromEntries(fields);
}

function Events({ events }: Pick<Page, "events">) {
  return (
    <div class="table" tabIndex={0} role="region" aria-label="Events">
      <table>
        <thead>
          <tr>
            {["Time", "Action", "By", "About", "Outcome", "Request"].map((title) => (
              <th key={title}>{title}</th>
            ))}
          </tr>
        </thead>
        <tbody>
          {events.map((event, index) => (
            <tr key={index}>
              <td title={event.at}>{moment(event.at)}</td>
              <td>{event.action}</td>
              <td>{actorOf(event)}</td>
              <td title={event.subject}>{about(event)}</td>
              <td class={event.outcome === "ok" ? "" : "unwell"}>{event.outcome}</td>
              <td>
                <code>{event.request_id}</code>
              </td>
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}

function actorOf({ cause, key_name }: AuditEvent): string {
  return ["retention", "restore"].includes(cause) ? cause : (key_name ?? "no key");
}

function about({ action, count: total, seq, subject, target }: AuditEvent): string {
  const facts = [
    target ?? (subject && `${subject.slice(0, 8)}…`),
    seq && `message ${seq}`,
    total !== undefined && count(total, action === "purgeContext" ? "message" : "conversation"),
  ];
  return facts.filter(Boolean).join(", ");
}
