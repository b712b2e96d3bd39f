/** Refuses unknown options, which JavaScript would otherwise ignore. */

/**
 * Throw a `TypeError` if `options` has a field that is not one of `names`. The error suggests the
 * nearest name. A call does not compile while `names` lacks a field of the options' type.
 */
export function checkOptions<Options extends object, Name extends string>(
  options: Options & Record<Exclude<keyof Options, NoInfer<Name>>, never>,
  names: readonly Name[],
): void {
  if (typeof options !== "object") {
    throw new TypeError(`Give the options as an object, with any of: ${names.join(", ")}.`);
  }
  const unknown = Object.keys(options ?? {}).find((name) => !names.includes(name as Name));
  if (unknown === undefined) return;
  const nearest = names.reduce((best, name) =>
    similarity(unknown, name) > similarity(unknown, best) ? name : best,
  );
  throw new TypeError(
    `Unknown option "${unknown}". Did you mean "${nearest}"? The options are: ${names.join(", ")}.`,
  );
}

/** The share of letter pairs that two names have in common (the Sørensen–Dice coefficient). */
function similarity(one: string, other: string): number {
  const [first, second] = [letterPairs(one), letterPairs(other)];
  return (
    (2 * first.filter((pair) => second.includes(pair)).length) / (first.length + second.length)
  );
}

/**
 * Split a name into letter pairs. Case and underscores are ignored, so `if_seq` matches `ifSeq`.
 */
function letterPairs(name: string): string[] {
  const letters = ` ${name.toLowerCase().replaceAll("_", "")}`;
  return [...letters].map((_, at) => letters.slice(at, at + 2));
}
