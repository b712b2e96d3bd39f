/**
 * Which node of a cluster leads a context, and where this client reaches it.
 *
 * A node gets requests only if it has recently responded at that URL with the id that the cluster
 * has for it. The first such request, the probe, has no API key.
 */

import type { ShardMap as Found } from "./api.js";
import { blake2b64 } from "./blake2b.js";
import { untraced } from "./tracing.js";

const NODE_ID = "X-Context-Node-Id";
/**
 * Number of requests that miss their leader before the map is read. Clients that live for only a
 * few requests never read it.
 */
const DETOURS_MAX = 8;
/** Time after a node's last response for which it gets requests without another probe. */
const VERIFIED_MS = 60_000;
/** Minimum time until the next refresh, after a refresh that reached all nodes. */
const REFRESH_MS = 1_000;
/** The delay after a refresh that missed some nodes. It grows if no node was ever reached. */
const RETRY_MS = 10_000;
const RETRY_MAX_MS = 600_000;
/** Number of failed probes after which a client that has never reached a node stops probing. */
const PROBES_FAILED_MAX = 2;

export interface Node {
  id: string;
  url: string;
  /** The time of its last response. */
  heardAt: number;
}

/** Tracks each shard's leader (`GET /v1/shards`), and the nodes that this client can reach. */
export class ShardMap {
  private found: Found = { shards: 0, nodes: [] };
  /** By shard: the id of its leader. */
  private leaders: string[] = [];
  private verified = new Map<string, Node>();
  private hasReached = false;
  private detours = 0;
  private pauseMs = REFRESH_MS;
  private refreshAt = 0;

  /**
   * @param read - Returns the map from a node that is known.
   * @param probe - Returns the headers of a GET without the key.
   */
  constructor(
    private readonly givenUrls: readonly string[],
    private readonly now: () => number,
    private readonly read: () => Promise<Found>,
    private readonly probe: (url: string) => Promise<Headers>,
  ) {}

  /** The leader of a context, if it is known and verified. */
  leader(contextId: string): Node | undefined {
    if (!contextId || !this.verified.size) return undefined;
    return this.node(this.leaders[Number(blake2b64(contextId) % BigInt(this.found.shards))]);
  }

  /** One of the verified nodes. */
  anyNode(): Node | undefined {
    const nodes = [...this.verified.values()].filter(({ id }) => this.node(id));
    return nodes[Math.floor(Math.random() * nodes.length)];
  }

  /** Whether a response with these headers is from `node`. If not, it must be probed again. */
  confirm(node: Node, headers?: Headers): boolean {
    const isFrom = headers?.get(NODE_ID) === node.id;
    if (isFrom) node.heardAt = this.now();
    else this.verified.delete(node.id);
    return isFrom;
  }

  /** Count a request that has missed its leader, and refresh in the background if that is due. */
  note(isDirect: boolean, headers?: Headers): void {
    const leader = headers?.get("X-Context-Leader");
    if (isDirect && leader && leader === headers?.get("X-Context-Node")) return;
    if (!this.found.shards && !headers?.has(NODE_ID)) return; // A single node has no id.
    if (++this.detours < DETOURS_MAX || this.now() < this.refreshAt) return;
    this.detours = 0;
    this.refreshAt = this.now() + VERIFIED_MS; // in case that the process is frozen or this fails
    untraced(() => this.refresh()).catch(() => {});
  }

  /** Stop using discovered nodes for `RETRY_MAX_MS`, so that requests go to the configured URLs. */
  suspend(): void {
    this.verified.clear();
    this.refreshAt = this.now() + RETRY_MAX_MS;
  }

  private node(id = ""): Node | undefined {
    const node = this.verified.get(id);
    return node && this.now() - node.heardAt < VERIFIED_MS ? node : undefined;
  }

  /** Read the map, and probe the nodes that are not verified. */
  private async refresh(): Promise<void> {
    this.found = await this.read().catch(() => this.found);
    const { nodes } = this.found;
    const ids = new Set(nodes.map(({ id }) => id));
    this.leaders = [];
    for (const { id, shards } of nodes) for (const shard of shards) this.leaders[shard] = id;
    this.verified = new Map([...this.verified].filter(([id]) => ids.has(id) && this.node(id)));
    let failures = 0;
    for (const url of this.candidates()) {
      const headers = await this.probe(`${url}/health/live`).catch(() => undefined);
      const id = headers?.get(NODE_ID) ?? "";
      if (ids.has(id)) {
        if (!this.node(id)) this.verified.set(id, { id, url, heardAt: this.now() });
        this.hasReached = true;
      } else if (++failures === PROBES_FAILED_MAX && !this.hasReached) break;
    }
    if (!this.hasReached) this.pauseMs = Math.min(RETRY_MAX_MS, 10 * this.pauseMs);
    else this.pauseMs = this.verified.size === ids.size ? REFRESH_MS : RETRY_MS;
    this.refreshAt = this.now() + this.pauseMs;
  }

  /**
   * Return the URLs to probe for unverified nodes. If several URLs are configured, each probably
   * leads to one node, and may work where the advertised URL does not.
   */
  private candidates(): Set<string> {
    const { givenUrls, found, verified } = this;
    const needsTls = givenUrls.some((url) => url.startsWith("https:"));
    const missing = found.nodes.filter(({ id }) => !verified.has(id));
    const advertised = missing
      .map(({ url }) => url)
      .filter((url) => /^https?:\/\/[\w.:[\]-]+$/.test(url))
      .filter((url) => url.startsWith("https:") || !needsTls);
    const urls = new Set([...(missing[0] && givenUrls[1] ? givenUrls : []), ...advertised]);
    for (const { url } of verified.values()) urls.delete(url);
    return urls;
  }
}
