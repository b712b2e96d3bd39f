/** Deltas: a stream sends a message that grows as the text that is new. */

/** `text` for the end of the string at `path`, or a new `value` there. */
export interface Change {
  path: (string | number)[];
  text?: string;
  value?: unknown;
}

/** How the last message of a stream has grown. */
export interface Delta {
  seq: number;
  revision: number;
  changes: Change[];
}

/** A copy of JSON with one change. */
export function changed(json: any, { path: [name, ...path], text, value }: Change): any {
  if (name === undefined) return text === undefined ? value : json + text;
  const inner = changed(json[name], { path, text, value });
  if (Array.isArray(json)) return json.map((each, index) => (index === name ? inner : each));
  return { ...json, [name]: inner };
}
