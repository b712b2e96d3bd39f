// Builds page.jsx. Serve it as /page.js, and HTML at /hook/ID or /assistant/ID.

import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { resolve } from "node:path";

const CLIENT = resolve("../../clients/typescript");
const STYLE = `body { font: 16px sans-serif; max-width: 40em; margin: 1em auto; padding: 0 1em }
  article { border: 1px solid #ccc; margin: 0.5em 0; padding: 0.5em } img { max-width: 50% }
  .user { background: #eef } button, em { margin: 0.2em }`;
export const HTML = `<!doctype html><meta charset=utf-8><style>${STYLE}</style><div id=root></div>
  <script type=module src=/page.js></script>`;

export function bundlePage() {
  // The client's tests have the packages that this page needs.
  const { buildSync } = createRequire(`${CLIENT}/`)("esbuild");
  const contents = readFileSync("test/hooks/page.jsx", "utf8");
  const stdin = { contents, loader: "jsx", resolveDir: CLIENT };
  const built = buildSync({ stdin, bundle: true, jsx: "automatic", format: "esm", write: false });
  return built.outputFiles[0].text;
}
