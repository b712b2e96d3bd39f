// Builds the console and the API reference, each into one HTML file, which the node serves.

import { readFile, writeFile } from "node:fs/promises";

import { build } from "esbuild";

const folder = process.argv[2] ?? "../node/context_node/http/pages";

for (const [name, script, style] of [
  ["index.html", "src/main.tsx", "src/style/index.css"],
  ["reference.html", "src/reference.ts", "src/style/reference.css"],
]) {
  const { outputFiles } = await build({
    entryPoints: { script, style },
    outdir: "out",
    write: false,
    bundle: true,
    minify: true,
    format: "esm",
    target: "es2022",
    jsx: "automatic",
    jsxImportSource: "preact",
    legalComments: "inline",
  });
  const text = (ending) => outputFiles.find(({ path }) => path.endsWith(ending)).text.trim();
  const page = (await readFile(`src/${name}`, "utf8"))
    .replace("/* style */", () => text(".css"))
    .replace("/* script */", () => text(".js"));
  await writeFile(`${folder}/${name}`, page);
}
