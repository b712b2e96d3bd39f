/** Tells which values can name a context in a URL. The node checks their characters. */

/** No node takes a longer id. Far beyond it, a request would not even be parsed. */
const ID_CHARS_MAX = 256;

/**
 * In a URL, "." and ".." change the path even when escaped, and half a character cannot be escaped.
 * An undefined id would put all users into one context.
 */
export function fitsPath(id: unknown): id is string {
  return typeof id === "string" && !["", ".", ".."].includes(id) && !/[\ud800-\udfff]/u.test(id);
}

/** Whether it is worth asking a node for the chat that a page has named. */
export function mayBeId(id: unknown): id is string {
  return fitsPath(id) && id.length <= ID_CHARS_MAX;
}
