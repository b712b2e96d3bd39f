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
  const [shown, setShown] = useState<Page & { context_id: string }>();
  const { alert, isBusy, run } = useAction();
  const read = (context_id: string, before?: Page) =>
    run(async () => {
      const query = { context_id, limit: PAGE, cursor: before?.next_cursor };
      const page = await call<Page>("GET", "/audit", { query });
      setShown({ ...page, context_id, events: [...(before?.events ?? []), ...page.events] });
    });
  useEffect(() => void read(shown?.context_id ?? "")(), [changes]);

  return (
    <section>
      <h2>Audit trail</h2>
      <p class="quiet">
        Erasures, exports and administrative calls. An event has no content, and only a hash of an
        id.
      </p>
      <form class="fields" onSubmit={read(typed.trim())}>
        <label>
          Id of a conversation
          <input value={typed} onInput={(event) => setTyped(event.currentTarget.value)} />
        </label>
        <button disabled={isBusy}>Show events</button>
      </form>
      {alert}
      {shown?.events.length === 0 && <p>There are no events.</p>}
      {shown && shown.events.length > 0 && <Events events={shown.events} />}
      {shown?.next_cursor && (
        <button class="link" disabled={isBusy} onClick={read(shown.context_id, shown)}>
          Show earlier events
        </button>
      )}
    </section>
  );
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

function about({ count: contexts, seq, subject, target }: AuditEvent): string {
  const facts = [
    target ?? (subject && `${subject.slice(0, 8)}…`),
    seq && `message ${seq}`,
    contexts !== undefined && count(contexts, "conversation"),
  ];
  return facts.filter(Boolean).join(", ");
}
