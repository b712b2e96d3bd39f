/** Saves what the node has sent. A link could not carry the API key. */

/** Time after which the browser has begun to save a file. */
const SAVING_MS = 60_000;

export function save(content: Blob, name: string) {
  const link = document.createElement("a");
  // Without its own type, so that no browser runs it as a page of this node.
  link.href = URL.createObjectURL(new Blob([content], { type: "application/octet-stream" }));
  link.download = name;
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), SAVING_MS);
}
