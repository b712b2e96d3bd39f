/** Builds the URLs of an app's live route. */

/** Add a query to a URL, which may have one already. */
export function withQuery(url: string, query: string): string {
  return `${url}${url.includes("?") ? "&" : "?"}${query}`;
}

/** The beginning of the links by which a route with `follow` serves files. */
export function fileLinks(url: string): string {
  return withQuery(url, "file=");
}
