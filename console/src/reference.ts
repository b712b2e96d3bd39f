/** The API reference. It sends requests with the key of the console, if this tab has one. */

import "rapidoc";

import { key } from "./api.ts";

interface Viewer extends HTMLElement {
  /** Show an OpenAPI document. */
  loadSpec(document: object): Promise<void>;
  /** `scheme` is a name from `securitySchemes` of the document. */
  setApiKey(scheme: string, value: string): void;
}

const viewer = document.querySelector("rapi-doc") as Viewer;
const dark = matchMedia("(prefers-color-scheme: dark)");

const paint = () => viewer.setAttribute("theme", dark.matches ? "#86adff" : "#2158c8");
paint();
dark.addEventListener("change", paint);

viewer.addEventListener("spec-loaded", () => {
  if (key.get()) viewer.setApiKey("apiKey", key.get());
});
const source = await (await fetch("/openapi.json")).text();
// The document hides some unions from client generators. Readers should see them.
const api = JSON.parse(source, (_name, value) =>
  value?.["x-anyOf"] ? { description: value.description, anyOf: value["x-anyOf"] } : value,
);
if (viewer.getAttribute("allow-authentication") === "false") {
  for (const path of Object.values<Record<string, { security?: object[] }>>(api.paths)) {
    for (const operation of Object.values(path)) delete operation.security;
  }
}
await viewer.loadSpec(api);

const openSoon = () => requestAnimationFrame(() => open(viewer.shadowRoot!));
openSoon();
new MutationObserver(openSoon).observe(viewer.shadowRoot!, { childList: true, subtree: true });
viewer.addEventListener("after-try", openSoon);

/** Name all fields for screen readers, and let the keyboard scroll texts. The viewer does neither. */
function open(root: ShadowRoot) {
  for (const field of root.querySelectorAll<HTMLElement>("[data-pname], textarea")) {
    const input = field.shadowRoot?.querySelector("input") ?? field; // A list wraps its input.
    input.ariaLabel = field.dataset.pname ?? "Request body";
  }
  for (const text of root.querySelectorAll("pre")) text.tabIndex = 0;
  for (const { shadowRoot } of root.querySelectorAll("api-request")) {
    if (shadowRoot) open(shadowRoot);
  }
}
