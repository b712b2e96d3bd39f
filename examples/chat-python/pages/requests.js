// The page's user, and its requests other than those of `LivePage`.

export const find = (selector) => document.querySelector(selector);

/** Returns the response's JSON. Throws an error for the user to read. */
export async function request(method, path, body) {
  const headers = { "Content-Type": "application/json" };
  const init = { method, headers, body: JSON.stringify(body), signal: AbortSignal.timeout(10_000) };
  const response = await fetch(path, init).catch(() => {});
  if (response?.ok) return response.json();
  if (response?.status === 401) location.reload();
  const isExplained = response?.headers.get("Content-Type")?.startsWith("text/plain");
  throw new Error(isExplained ? await response.text() : "That did not work. Try again.");
}

/** The server has written it into the page, so it is known during an outage too. */
export const user = document.body.dataset.user;
