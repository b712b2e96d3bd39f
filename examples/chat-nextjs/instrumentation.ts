/** Runs once in each server, when it starts. */
export async function register() {
  if (process.env.NEXT_RUNTIME === "nodejs") await import("./lib/worker");
}
