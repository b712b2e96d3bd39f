// Reads and runs the examples of the manual.

import { readFileSync, rmSync, writeFileSync } from "node:fs";

import { transform } from "esbuild";

const NODE = /"http:\/\/127.0.0.1:4000"/;

/** @param {string} path */
export const read = (path) =>
  readFileSync(new URL(`../../../docs/${path}`, import.meta.url), "utf8");
/** @param {string} text */
export const examples = (text) => [...text.matchAll(/```ts\n(.*?)```/gs)].map(([, code]) => code);

/**
 * The server's files of the chat in TypeScript as one module, after all the changes that its page
 * asks for. Of the routes, it has those for answers and for live pages. Its model is
 * `globalThis.mockedModel`, and its user is `session.user`.
 */
export function wholeChat() {
  const blocks = examples(read("clients/typescript.md"));
  const [first, ...others] = blocks.filter((code) => !code.includes("followList"));
  const withoutFirstAnswer = first.slice(0, first.indexOf("/** Every route"));
  return [withoutFirstAnswer, ...others, "export const session = {}, after = () => {};"]
    .join("\n")
    .replace(/^import .*"(next\/server|@\/lib\/chat)";$/gm, "")
    .replace("openai.chat(settings.model)", "globalThis.mockedModel")
    .replace('"demo"', "session.user");
}

/**
 * Run TypeScript as a module of this package, and return what it exports.
 *
 * @param {string} name
 * @param {string} code
 */
export async function run(name, code) {
  const file = new URL(`./page-${name}-${process.pid}.mjs`, import.meta.url);
  const { code: plain } = await transform(code.replace(NODE, "undefined"), { loader: "ts" });
  writeFileSync(file, plain);
  try {
    return await import(file.href);
  } finally {
    rmSync(file);
  }
}
