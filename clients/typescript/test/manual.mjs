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
