/** The calls that erase or export all contexts of a user, and read the audit trail. */

import type { AuditEventResponse, AuditResponse, ErasureResponse } from "./api.js";
import { buildQuery } from "./context.js";
import { Unavailable } from "./errors.js";
import { lost, read, responseError, retryAfterMs, RetryBudget } from "./exchange.js";
import { checkOptions } from "./options.js";
import type { Shared } from "./shared.js";

/** Selects the contexts that match all given fields. */
export interface Selector {
  /** Only contexts whose ids begin with this prefix. */
  prefix?: string;
  /** Only contexts whose metadata has these values. */
  metadata?: Record<string, string | number | boolean>;
}

/**
 * What an erasure has erased, or would erase. After a retry it can lack what the failed attempt
 * erased; the audit trail has all, under `request_ids`.
 */
export type Receipt = Pick<ErasureResponse, "dry_run" | "contexts" | "messages" | "ids"> & {
  request_ids: string[];
  /**
   * The ids of profiles that stay, because contexts outside the prefix also use them. If one is the
   * user's own, the erasure is not complete: erase the user by that profile's metadata.
   */
  kept_profiles: string[];
  /**
   * The chats of others in which the user was a member. They have lost that user's messages, and
   * the answers to them.
   */
  shared: string[];
  /** False if a profile was kept, or if the bucket of files may keep erased files. */
  complete: boolean;
  /** How to finish an erasure that is not complete. Otherwise empty. */
  advice: string;
};

/** Filters for the audit trail. An event must match all given fields. */
export interface AuditFilter {
  /** Such as `purgeContext`, `eraseMessage` or `putPolicy`. */
  action?: string;
  keyName?: string;
  requestId?: string;
  contextId?: string;
  /** Only events since this time, in RFC 3339. */
  since?: string;
}

export async function erase(
  shared: Shared,
  options: Selector & { dryRun?: boolean; keepForks?: boolean; keepUsage?: boolean },
): Promise<Receipt> {
  checkOptions(options, ["prefix", "metadata", "dryRun", "keepForks", "keepUsage"]);
  const dry_run = !!options.dryRun;
  const selector = {
    ...checked(shared, options),
    dry_run,
    keep_forks: options.keepForks || undefined,
    keep_usage: options.keepUsage || undefined,
  };
  const sum = { dry_run, contexts: 0, messages: 0, ids: [] as string[] };
  const request_ids: string[] = [];
  const kept = new Set<string>();
  const joined = new Set<string>();
  // The id of a profile may lack the store's prefix.
  const own = (id: string) => (id.startsWith(shared.prefix) ? id.slice(shared.prefix.length) : id);
  let part: ErasureResponse | undefined;
  do {
    const body: string = JSON.stringify({ ...selector, cursor: part?.next_cursor });
    part = read<ErasureResponse>(
      await shared.exchange.send({ method: "POST", path: "/v1/erasures", body }),
    );
    for (const name of ["contexts", "messages"] as const) sum[name] += part[name];
    for (const id of part.ids) sum.ids.push(own(id));
    for (const id of part.kept_profiles) kept.add(own(id));
    for (const id of part.shared ?? []) joined.add(own(id));
    request_ids.push(part.request_id);
  } while (part.next_cursor);
  sum.ids.sort();
  return {
    ...sum,
    request_ids,
    kept_profiles: [...kept].sort(),
    shared: [...joined].sort(),
    complete: part.complete,
    advice: part.advice ?? "",
  };
}

export async function exportContexts(
  shared: Shared,
  selector: Selector & { notes?: boolean },
): Promise<Response> {
  checkOptions(selector, ["prefix", "metadata", "notes"]);
  const { prefix, metadata } = checked(shared, selector);
  const query: Record<string, string> = { prefix, ...(selector.notes && { notes: "true" }) };
  for (const name in metadata) query[`metadata.${name}`] = `${metadata[name]}`;
  const { exchange } = shared;
  const retries = new RetryBudget(exchange);
  for (;;) {
    const node = exchange.current;
    const url = exchange.urls[node]!;
    const stop = new AbortController();
    const timer = setTimeout(() => stop.abort(new Error("timeout")), exchange.timeoutMs);
    let error;
    let busyMs = 0;
    try {
      const init = { headers: exchange.headers, signal: stop.signal, cache: "no-store" } as const;
      const response = await exchange.runtime.fetch(`${url}/v1/export${buildQuery(query)}`, init);
      const headers = { "Content-Type": "application/x-ndjson" };
      if (response.ok) return new Response(response.body, { headers });
      error = responseError(response, await response.text());
      busyMs = retryAfterMs(response);
    } catch (reason) {
      error = lost(url, reason);
    } finally {
      clearTimeout(timer);
    }
    if (!(error instanceof Unavailable)) throw error;
    await exchange.runtime.sleep(retries.after(node, error, busyMs));
  }
}

export async function* audit(
  shared: Shared,
  { action, keyName, requestId, contextId, since }: AuditFilter,
): AsyncGenerator<AuditEventResponse, void, undefined> {
  const context_id = contextId && shared.prefix + contextId;
  const query = { action, key_name: keyName, request_id: requestId, context_id, since };
  let cursor: string | undefined;
  do {
    const path = `/v1/audit${buildQuery({ ...query, cursor })}`;
    const page = read<AuditResponse>(await shared.exchange.send({ method: "GET", path }));
    yield* page.events;
    cursor = page.next_cursor ?? undefined;
  } while (cursor);
}

/**
 * Validate a selector and add the store's prefix. Empty values are rejected, because JSON would
 * drop an undefined value and so select more contexts.
 */
function checked(shared: Shared, { prefix = "", metadata = {} }: Selector): Required<Selector> {
  const values = Object.values(metadata);
  if (!(prefix || values.length) || values.some((value) => (value ?? "") === "")) {
    throw new TypeError("Give a prefix or metadata, without empty values.");
  }
  return { prefix: shared.prefix + prefix, metadata };
}
