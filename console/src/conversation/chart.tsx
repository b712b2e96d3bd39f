/** The size of the window over its versions, against the budget. */

import { useEffect, useRef, useState } from "preact/hooks";

import { type ContextResponse, getWindow, type Side, type WindowResponse } from "../api.ts";
import { count, number } from "../words.ts";

interface Size {
  version: number;
  tokens: number;
}

/** Each needs a request. */
const SIZES_MAX = 32;
const WIDTH = 240;
const HEIGHT = 44;

interface Props {
  /** Ascending by version. */
  sizes: Size[];
  budget: number;
  /** The version that is shown, null for the present one. */
  version: number | null;
  onVersion: (version: number) => void;
}

export function Chart({ budget, onVersion, sizes, version }: Props) {
  const { version: last, tokens: used_tokens } = sizes.at(-1)!;
  const first = sizes[0]!.version;
  const largest = Math.max(1, ...sizes.map(({ tokens }) => tokens));
  // Against a budget that is far away, the line would be flat.
  const hasBudget = largest > budget / 5;
  const top = hasBudget ? Math.max(budget, largest) * 1.08 : largest * 1.5;
  const x = (at: number) => ((at - first) / (last - first || 1)) * WIDTH;
  const y = (tokens: number) => HEIGHT - (tokens / top) * HEIGHT;
  const line = sizes.map((size) => `${x(size.version).toFixed(1)},${y(size.tokens).toFixed(1)}`);
  const choose = (event: MouseEvent) => {
    const { left, width } = (event.currentTarget as Element).getBoundingClientRect();
    onVersion(Math.round(first + ((event.clientX - left) / width) * (last - first)));
  };
  const words = `Size of the window at each version: now ${number(used_tokens)} of ${count(budget, "token")}`;
  return (
    <svg
      class="chart"
      viewBox={`0 0 ${WIDTH} ${HEIGHT}`}
      preserveAspectRatio="none"
      role="img"
      aria-label={words}
      onClick={choose}
    >
      <title>{words}</title>
      <polygon points={`0,${HEIGHT} ${line.join(" ")} ${WIDTH},${HEIGHT}`} />
      <polyline points={line.join(" ")} />
      {hasBudget && <line class="budget" x1="0" x2={WIDTH} y1={y(budget)} y2={y(budget)} />}
      {version !== null && version >= first && (
        <line class="shown" x1={x(version)} x2={x(version)} y1="0" y2={HEIGHT} />
      )}
    </svg>
  );
}

/**
 * The sizes from the oldest window that is stored to the present one. `present` is that window, if
 * the page has it.
 */
export function useSizes(context: ContextResponse, present?: WindowResponse): Size[] | undefined {
  const { id, used_tokens, version } = context;
  const [past, setPast] = useState<Size[]>();
  const rewritten = useRef<number>(undefined);
  if (present) rewritten.current = present.rewritten_version;
  useEffect(() => {
    let isOver = false;
    readSizes(id, () => isOver).then(
      (sizes) => isOver || setPast(sizes),
      () => {}, // The page reports errors of the same requests already.
    );
    return () => {
      isOver = true;
    };
  }, [id, rewritten.current]);
  const earlier = past?.filter((size) => size.version < version);
  return earlier && [...earlier, { version, tokens: used_tokens }];
}

/**
 * The sizes directly before and after each rewrite, because between them a window only grows. After
 * many rewrites: the sizes at some versions.
 */
async function readSizes(id: string, isOver: () => boolean): Promise<Size[]> {
  const [oldest, newest] = await Promise.all([sizeOf(id, 1, "later"), sizeOf(id, null)]);
  let found: Size[] = [];
  let at = newest.rewritten;
  while (at > oldest.version && found.length < SIZES_MAX && !isOver()) {
    const pair = await Promise.all([sizeOf(id, at - 1), sizeOf(id, at, "later")]);
    found.unshift(...pair);
    at = pair[0].rewritten;
  }
  if (at > oldest.version && !isOver()) {
    const step = (newest.version - oldest.version) / SIZES_MAX;
    const versions = Array.from({ length: SIZES_MAX }, (_, index) => oldest.version + index * step);
    found = await Promise.all(versions.map((each) => sizeOf(id, Math.round(each))));
  }
  return [oldest, ...found];
}

async function sizeOf(id: string, at: number | null, side: Side = "earlier") {
  const { rewritten_version, used_tokens, version } = await getWindow(
    id,
    { version: at, side },
    false,
  );
  return { version, tokens: used_tokens, rewritten: rewritten_version };
}
