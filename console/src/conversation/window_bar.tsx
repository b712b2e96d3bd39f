/** The size of the window, what it has besides messages, and its versions. */

import { useState } from "preact/hooks";

import type { ContextResponse, Message, Side, WindowResponse } from "../api.ts";
import { isGatewayChat } from "../gateway.ts";
import { count, number } from "../words.ts";
import { Listed, recalledCount, ProfileBlock, Remark } from "./additions.tsx";
import { Chart, useSizes } from "./chart.tsx";
import { branchLength, lacksOf } from "./ranges.ts";

/** The part with which a window exceeds its budget. It never leaves. */
const TOO_LARGE: Record<string, string> = {
  instructions_and_tools: "instructions and tools",
  pinned_prefix: "system and pinned messages",
  waiting_calls: "tool calls that wait for a result",
  newest_unit: "the newest message",
  question: "the last question",
};

interface Props {
  context: ContextResponse;
  window: WindowResponse;
  version: number | null;
  onVersion: (version: number | null, side?: Side) => void;
}

interface BarProps extends Props {
  /** The answer that the window was read for. */
  answer?: number | null;
  /** The messages on the page. */
  messages: Message[];
}

export function WindowBar({ answer, context, messages, window, version, onVersion }: BarProps) {
  const { token_budget, used_tokens } = window;
  const isOfGateway = isGatewayChat(context.id);
  const length = branchLength(window, isOfGateway);
  const seen = window.messages.filter(({ seq }) => seq !== null).length;
  const all = length === 1 ? "the only message" : `all ${count(length, "message")}`;
  const lacks = lacksOf(window);
  const whole = lacks.length ? count(length, "message") : all;
  const share = seen < length ? `${number(seen)} of ${count(length, "message")}` : whole;
  // One summary may consist of several messages.
  const covered = window.messages.flatMap(({ covers }) => (covers ? [`${covers}`] : []));
  const summaries = new Set(covered).size;
  const recalled = recalledCount(window);
  const { compaction } = context;
  const ofContext = isOfGateway ? [] : context.warnings;
  const warnings = version === null ? ofContext : window.warnings;
  // A question that is stored in one write with its answer has no window of its own.
  const question = answer && messages.findLast(({ role, seq }) => role === "user" && seq < answer);
  const lacksQuestion = question && !window.sent?.exact && question.seq > window.last_seq;
  return (
    <div class="window-bar">
      <p>
        {window.sent && `For answer #${number(answer ?? window.sent.seq)}: `}
        {version === null ? "The model gets " : "The model got "}
        <b>{share}</b>
        {lacks.length > 0 && ` (${lacks.join(", ")})`}
        {recalled > 0 && ` and ${number(recalled)} recalled`}
        {summaries > 0 && ` and ${summaries === 1 ? "a summary" : `${summaries} summaries`}`}:{" "}
        {number(used_tokens)} of {count(token_budget, "token")}
        {window.over_budget && (
          <span class="unwell">, too many because of {TOO_LARGE[window.over_budget_reason!]}</span>
        )}
        {version === null && compaction?.state === "failed" && (
          <span class="unwell">. The last summary failed: {compaction.last_error}</span>
        )}
      </p>
      {lacksQuestion && (
        <p class="setting unwell">
          This window is from before question #{number(question.seq)} was stored.
        </p>
      )}
      {warnings?.map((warning) => (
        <p key={warning} class="setting">
          {warning}
        </p>
      ))}
      {(["instructions", "tools"] as const).map(
        (name) =>
          Boolean(window[`${name}_tokens`]) && (
            <details key={name} class="setting">
              <summary>
                With {name}: {count(window[`${name}_tokens`]!, "token")}
              </summary>
              <pre tabIndex={0}>{asText(window[name])}</pre>
            </details>
          ),
      )}
      <Correction window={window} />
      <ProfileBlock id={context.id} window={window} />
      <Listed window={window} />
      <Remark window={window} />
      <Versions {...{ context, window, version, onVersion }} />
    </div>
  );
}

/** Says why the numbers in the margin do not add up to the total, unless they nearly do. */
function Correction({ window }: { window: WindowResponse }) {
  const { messages, instructions_tokens = 0, tools_tokens = 0, used_tokens } = window;
  const counted = messages.reduce(
    (sum, each) => sum + each.token_count,
    instructions_tokens + tools_tokens,
  );
  const change = used_tokens - counted;
  if (Math.abs(change) <= Math.max(10, counted / 100)) return null;
  return (
    <details class="setting">
      <summary>
        Its parts have {count(counted, "token")}, {change < 0 ? "less" : "plus"} a correction of{" "}
        {number(Math.abs(change))}
      </summary>
      <p>
        Each part is counted when it is stored. The total also follows what the provider has billed,
        and leaves out what the model does not read again, such as old reasoning.
      </p>
    </details>
  );
}

/** The slider goes on from a version that is gone to one that can be shown. */
function Versions({ context, window, version, onVersion }: Props) {
  const sizes = useSizes(context, version === null ? window : undefined);
  /** Where the pointer holds the slider. It must not jump away from there. */
  const [held, setHeld] = useState<number>();
  const oldest = sizes?.[0]!.version ?? 1;
  const shown = version ?? context.version;
  if (context.version <= oldest) return null;
  const change = (value: number, side?: Side) =>
    onVersion(value >= context.version ? null : value, side);
  const slide = (value: number) => {
    if (held !== undefined) setHeld(value);
    change(value, held === undefined && value > shown ? "later" : "earlier");
  };
  const release = () => setHeld(undefined);
  return (
    <div class="versions">
      {version !== null && <button onClick={() => onVersion(null)}>Now</button>}
      <label for="version">
        {version === null ? "Window over time" : `Window at version ${number(window.version)}`}
      </label>
      <div>
        {sizes && (
          <Chart {...{ sizes, version }} budget={context.token_budget} onVersion={change} />
        )}
        <input
          id="version"
          type="range"
          min={oldest}
          max={context.version}
          value={held ?? shown}
          title="Earlier versions of the window"
          onInput={(event) => slide(event.currentTarget.valueAsNumber)}
          onPointerDown={() => setHeld(shown)}
          onPointerUp={release}
          onPointerCancel={release}
          onBlur={release}
        />
      </div>
    </div>
  );
}

function asText(setting: unknown): string {
  return typeof setting === "string" ? setting : JSON.stringify(setting, null, 2);
}
