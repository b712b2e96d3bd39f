/** Deltas, with which a live stream sends only the new text of a growing message. */

/** One change to a message: append `text` to the string at `path`, or set `value` there. */
export interface Change {
  path: (string | number)[];
  text?: string;
  value?: unknown;
}

/** The changes to the message that the stream sent last. */
export interface Delta {
  seq: number;
  revision: number;
  changes: Change[];
}

/** Return a copy of a JSON value with one change applied. */
export function changed(json: any, { path: [name, ...path], text, value }: Change): any {
  if (name === undefined) return text === undefined ? value : json + text;
  const inner = changed(json[name], { path, text, value });
  if (Array.isArray(json)) return json.map((each, index) => (index === name ? inner : each));
  return { ...json, [name]: inner };
}
