/** A policy, tried on a conversation before it is used. */

import { useEffect, useState } from "preact/hooks";

import { call, type ContextResponse, type PolicyPreviewResponse } from "../api.ts";
import { DialogButton } from "../dialog.tsx";
import { count, number } from "../words.ts";

type Trial = PolicyPreviewResponse["before"];

const POLICIES: Record<string, object> = {
  "Keep the task and the user's words": { strategy: "auto", config: {} },
  "Remove the oldest turns": { strategy: "last_n", config: {} },
  "Keep about 20 messages": { strategy: "last_n", config: { limit: 20 } },
  "Clear old tool results": { strategy: "last_n", config: { clear_tool_results: true } },
  "Leave out old reasoning": { strategy: "skip_parts", config: { kinds: ["reasoning"] } },
};
const PAUSE_MS = 200;

interface Props {
  context: ContextResponse;
  /** Called when the conversation has the new settings. */
  onUsed: () => void;
}

export function TrialButton({ context, onUsed }: Props) {
  return (
    <DialogButton label="Try a policy" title="Try a policy on this conversation">
      {(close) => <Form context={context} onUsed={() => (close(), onUsed())} />}
    </DialogButton>
  );
}

function Form({ context, onUsed }: Props) {
  const [named, setNamed] = useState<Record<string, object>>({});
  const [choice, setChoice] = useState("");
  const [budget, setBudget] = useState(context.token_budget);
  const [outcome, setOutcome] = useState<PolicyPreviewResponse>();
  const [error, setError] = useState("");
  const policy = { ...POLICIES, ...named }[choice];
  const settings = { policy, token_budget: budget };

  useEffect(() => {
    call<{ policies: { name: string }[] }>("GET", "/policies")
      .then(({ policies }) =>
        setNamed(Object.fromEntries(policies.map(({ name }) => [name, { ref: name }]))),
      )
      .catch((error) => setError(error.message));
  }, []);
  useEffect(() => {
    let isOver = false;
    const body = { context: context.id, ...settings };
    const timer = setTimeout(async () => {
      try {
        const response = await call<PolicyPreviewResponse>("POST", "/policies/preview", { body });
        if (isOver) return;
        setOutcome(response);
        setError("");
      } catch (error) {
        if (!isOver) setError((error as Error).message);
      }
    }, PAUSE_MS);
    return () => {
      isOver = true;
      clearTimeout(timer);
    };
  }, [choice, budget]);

  const use = async () => {
    try {
      const path = `/contexts/${encodeURIComponent(context.id)}`;
      await call("PUT", path, { body: settings });
      // Otherwise only the next rewrite would follow the new settings.
      await call("POST", `${path}/compact`, { body: { rebuild: true } });
      onUsed();
    } catch (error) {
      setError((error as Error).message);
    }
  };
  return (
    <>
      <div class="fields">
        <label>
          Policy
          <select value={choice} onChange={(event) => setChoice(event.currentTarget.value)}>
            <option value="">As it is</option>
            {Object.keys({ ...POLICIES, ...named }).map((name) => (
              <option key={name}>{name}</option>
            ))}
          </select>
        </label>
        <label>
          Budget in tokens
          <input
            type="number"
            min={1}
            value={budget}
            onInput={({ currentTarget: { valueAsNumber } }) =>
              valueAsNumber > 0 && setBudget(valueAsNumber)
            }
          />
        </label>
      </div>
      {error && <p role="alert">{error}</p>}
      {outcome && <Outcome {...outcome} />}
      <footer>
        <button class="main" disabled={!outcome || !!error} onClick={use}>
          Use it for this conversation
        </button>
        <p class="quiet">Nothing changes until then. The history always stays.</p>
      </footer>
    </>
  );
}

const ROWS: [string, (trial: Trial) => string][] = [
  ["Size of the last window", (trial) => count(trial.used_tokens, "token")],
  ["Messages that the model does not get", (trial) => rangesText(trial.leaves)],
  ["Times that the window was rewritten", (trial) => number(trial.rewrites)],
  ["Tokens that a prompt cache saves", (trial) => `${Math.round(100 * trial.stable_share)} %`],
];

const SUMMARIZED: (typeof ROWS)[number] = [
  "Of these, in a summary",
  (trial) => rangesText(trial.summarized),
];

function Outcome({ before, after }: PolicyPreviewResponse) {
  const hasSummary = before.summarized.length + after.summarized.length > 0;
  const rows = hasSummary ? [...ROWS.slice(0, 2), SUMMARIZED, ...ROWS.slice(2)] : ROWS;
  return (
    <>
      <table>
        <thead>
          <tr>
            <td />
            <th scope="col">Now</th>
            <th scope="col">Then</th>
          </tr>
        </thead>
        <tbody>
          {rows.map(([title, valueOf]) => (
            <tr key={title}>
              <th scope="row">{title}</th>
              <td>{valueOf(before)}</td>
              <td>
                {valueOf(before) === valueOf(after) ? valueOf(after) : <b>{valueOf(after)}</b>}
              </td>
            </tr>
          ))}
        </tbody>
      </table>
      {hasSummary && (
        <p class="quiet">The trial writes no summaries. It counts their maximum size.</p>
      )}
    </>
  );
}

function rangesText(ranges: number[][]): string {
  const texts = ranges.map(([from, to]) => (from === to ? `${from}` : `${from} to ${to}`));
  const more = texts.length > 3 ? ` and ${texts.length - 3} more ranges` : "";
  return texts.slice(0, 3).join(", ") + more || "none";
}
