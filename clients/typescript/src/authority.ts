/** HTTPS requests to nodes whose certificates are signed by a private CA. */

/**
 * Return a `fetch` that trusts only the CAs in `ca` (PEM). Node's own `fetch` has no such option,
 * and trusting them in the whole process would let them sign for any host.
 *
 * @throws `TypeError` if `ca` is not PEM text, or the runtime lacks `node:https`.
 */
export function fetchTrusting(ca: string): typeof fetch {
  const load = (name: string) => (globalThis as any).process.getBuiltinModule?.(name);
  const [https, stream] = [load("https"), load("stream")];
  if (!ca.includes("BEGIN CERTIFICATE")) {
    throw new TypeError("CONTEXTSTORE_CA_CERT must be the text of a PEM file, not its path.");
  }
  if (!https) {
    throw new TypeError("CONTEXTSTORE_CA_CERT needs Node.js. Or give a fetch.");
  }
  // With a timeout, idle connections are closed before the node closes them.
  const agent = new https.Agent({ ca, keepAlive: true, timeout: 4000 });
  return (url, init = {}) => {
    if (!`${url}`.startsWith("https:")) return fetch(url, init);
    const { method, headers, body, signal } = init;
    return new Promise((resolve, reject) => {
      const request = https.request(url, { method, headers, signal, agent }, (response: any) => {
        const status = response.statusCode;
        const content = [204, 205, 304].includes(status) ? null : stream.Readable.toWeb(response);
        if (!content) response.resume();
        try {
          resolve(new Response(content, { status, headers: response.headers }));
        } catch (error) {
          request.destroy(error); // a status that HTTP does not have
        }
      });
      request.on("error", (error: Error) => reject(signal?.reason ?? error));
      if (body instanceof ReadableStream) stream.Readable.fromWeb(body).pipe(request);
      else request.end(body);
    });
  };
}
