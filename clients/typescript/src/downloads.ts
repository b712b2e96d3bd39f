/**
 * Reads a file in pieces, each when its reader is ready for it.
 *
 * A piece is a request of its own, so a slow browser holds nothing on the node, and another node
 * goes on after a failure. A file never changes, because its path has its hash.
 */

import { ContextStoreError, NotFound, ServerError } from "./errors.js";
import type { Exchange, Received, Request } from "./exchange.js";

/** How much of a file is read from the node at once. */
const PIECE_BYTES = 1 << 20;

const KEPT_HEADERS = /^(x-)?content-(?!encoding)|^(etag|cache-control|accept-ranges)$/;

/** See `Context.file`. */
export async function download(
  exchange: Exchange,
  request: Request,
  { range, ifNoneMatch }: { range?: string | null; ifNoneMatch?: string | null },
): Promise<Response> {
  const send = (method: string, headers: Record<string, string>) =>
    exchange.send({ ...request, method, headers, isBinary: true });
  // The node says which bytes the browser's range means. Otherwise the first piece comes at once.
  const first = await send(range ? "HEAD" : "GET", {
    Range: range || rangeOf(0, PIECE_BYTES),
    ...(ifNoneMatch && { "If-None-Match": ifNoneMatch }),
  }).catch((error) => {
    // The response to HEAD has no code.
    if (!(range && error instanceof ContextStoreError && error.status === 404)) throw error;
    throw new NotFound("There is no such file.", "file_not_found", 404);
  });
  const headers = new Headers();
  first.headers.forEach((value, name) => KEPT_HEADERS.test(name) && headers.set(name, value));
  let { status } = first.response;
  if (status === 304) return new Response(null, { status, headers });
  let { start, stop, size } = spanOf(first);
  if (!range) {
    status = 200;
    stop = size;
    headers.delete("Content-Range");
  }
  headers.set("Content-Length", `${stop - start}`);

  const pass = (next: ReadableStreamDefaultController<Uint8Array>, piece: ArrayBuffer) => {
    next.enqueue(new Uint8Array(piece));
    start += piece.byteLength;
    if (start >= stop) next.close();
  };
  const source: UnderlyingDefaultSource<Uint8Array> = {
    start(next) {
      if (first.bytes?.byteLength) pass(next, first.bytes);
    },
    async pull(next) {
      const Range = rangeOf(start, Math.min(stop, start + PIECE_BYTES));
      const { response, bytes } = await send("GET", { Range });
      if (response.status !== 206) {
        throw new ServerError("A proxy before the node ignores the header Range.");
      }
      pass(next, bytes!);
    },
  };
  return new Response(new ReadableStream(source, { highWaterMark: 0 }), { status, headers });
}

function rangeOf(start: number, stop: number): string {
  return `bytes=${start}-${stop - 1}`;
}

/** Which bytes [start, stop) of a file a response is about, and the file's size. */
function spanOf({ response, headers, bytes }: Received) {
  if (response.status !== 206) {
    const size = bytes?.byteLength || Number(headers.get("Content-Length"));
    return { start: 0, stop: size, size };
  }
  const [first, last, size] = headers.get("Content-Range")!.match(/\d+/g)!.map(Number);
  return { start: first!, stop: last! + 1, size: size! };
}
