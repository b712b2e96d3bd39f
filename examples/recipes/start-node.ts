/** Starts a node for your tests, and returns the function that stops it. */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";

export default async function startNode() {
  const folder = await mkdtemp(join(tmpdir(), "contextstore-"));
  const options = ["--port", "0", "--data-dir", folder, "--log-level", "warning"];
  const node = spawn("contextstore", ["dev", ...options], { stdio: ["ignore", "pipe", "inherit"] });
  const exited = once(node, "exit");
  const stop = async () => {
    node.kill();
    await exited;
    await rm(folder, { recursive: true });
  };
  await once(node.stdout, "readable", { signal: AbortSignal.timeout(60_000) }).catch(() => {});
  const url = /http:\/\/\S+/.exec(`${node.stdout.read()}`);
  if (!url) {
    await stop();
    throw new Error("The node has not started.");
  }
  process.env.CONTEXTSTORE_URL = url[0];
  return stop;
}
