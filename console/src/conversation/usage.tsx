/** The tokens that providers counted, by model. */

import type { ContextResponse } from "../api.ts";
import { DialogButton } from "../dialog.tsx";
import { count, number } from "../words.ts";

type Props = Pick<ContextResponse, "usage">;

const ROWS = [
  ["input_tokens", "Input"],
  ["cache_read_tokens", "read from the cache"],
  ["cache_write_tokens", "written to the cache"],
  ["output_tokens", "Output"],
  ["reasoning_tokens", "reasoning"],
] as const;

export function UsageButton({ usage }: Props) {
  const all = Object.values(usage);
  const total = all.reduce((sum, each) => sum + each.input_tokens + each.output_tokens, 0);
  if (!total) return null;
  return (
    <DialogButton class="link" label={`${count(total, "token")} used`} title="Usage by model">
      {() => (
        <>
          <UsageTable usage={usage} />
          <p class="quiet">As the providers counted them, for the answers on all branches.</p>
        </>
      )}
    </DialogButton>
  );
}

export function UsageTable({ usage }: Props) {
  return (
    <div class="table usage" tabIndex={0}>
      <table>
        <thead>
          <tr>
            <th>Tokens</th>
            {Object.keys(usage).map((model) => (
              <th key={model}>{model}</th>
            ))}
          </tr>
        </thead>
        <tbody>
          {ROWS.map(([name, title]) => (
            <tr key={name} class={/^[a-z]/.test(title) ? "share" : ""}>
              <th scope="row">{title}</th>
              {Object.entries(usage).map(([model, counts]) => (
                <td key={model}>{number(counts[name])}</td>
              ))}
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}
