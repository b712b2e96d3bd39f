/** The cluster: one sentence, then nodes and shards. */

import type { ComponentChildren } from "preact";

import { type ApiError, call } from "./api.ts";
import { usePolled } from "./polling.tsx";
import { count, number } from "./words.ts";

/** The fields of `GET /v1/cluster` that the page shows. */
interface Cluster {
  headline: string;
  runbook: string[];
  nodes: Node[];
  shards: Shard[];
}

interface Node {
  number: number;
  name: string;
  zone: string;
  machine: string;
  version: string;
  is_alive: boolean;
  is_ready: boolean;
  conditions: string[];
  reason: string;
  cordoned: boolean;
  draining: boolean;
  replicas: number;
  leaders: number;
  disk_free_bytes: number | null;
  archive: { lag_messages: number } | null;
}

interface Shard {
  shard: number;
  is_system: boolean;
  leader: number | null;
  lag: number;
  replicas: { node: number }[];
}

const REFRESH_MS = 5_000;

interface State {
  cluster?: Cluster;
  error?: ApiError;
}

/** The cluster, if the key may see it and the node responds. A new `session` has another key. */
export function useCluster(session: number): State {
  const { value, error, isCurrent } = usePolled(readCluster, [session], REFRESH_MS);
  return isCurrent ? { cluster: error ? undefined : value, error } : {};
}

async function readCluster(): Promise<Cluster> {
  const cluster = await call<Cluster>("GET", "/cluster");
  cluster.nodes.sort((one, other) => one.name.localeCompare(other.name));
  return cluster;
}

/** Leads to the page below, and says what is wrong. */
export function ClusterLink({ cluster }: { cluster: Cluster }) {
  const isWell = cluster.runbook.length === 0;
  return (
    <a class={isWell ? "health" : "health unwell"} href="#cluster">
      {isWell ? cluster.headline.replace(/^Serving\. |;.*/g, "") : cluster.headline}
    </a>
  );
}

/** Of each node. A column without any text is left out. */
const COLUMNS: [string, (node: Node) => string][] = [
  ["State", stateOf],
  ["Leads", ({ leaders }) => count(leaders, "shard")],
  ["Replicas", ({ replicas }) => number(replicas)],
  ["Zone", ({ zone }) => zone],
  ["Machine", ({ machine }) => machine],
  ["Disk", ({ disk_free_bytes: free }) => (free === null ? "" : `${gibibytes(free)} GiB free`)],
  ["Not archived", ({ archive }) => (archive ? count(archive.lag_messages, "message") : "")],
  ["Version", ({ version }) => version],
];

const gibibytes = (bytes: number) => number(Number((bytes / 2 ** 30).toPrecision(2)));

export function ClusterPage({ cluster, error }: State) {
  return (
    <main class="cluster">
      {error && (
        <div role="alert">
          <h1>{error.message}</h1>
        </div>
      )}
      {cluster && <Overview cluster={cluster} />}
    </main>
  );
}

function Overview({ cluster }: { cluster: Cluster }) {
  const { headline, nodes, runbook, shards } = cluster;
  const nameOf = (member: number | null) =>
    nodes.find((node) => node.number === member)?.name ?? "none";
  const silent = shards.filter(({ leader }) => leader === null);
  const columns = COLUMNS.filter(([, textOf]) => nodes.some(textOf));
  return (
    <>
      <h1 class={runbook.length ? "unwell" : ""}>{headline}</h1>
      {nodes
        .filter(({ reason, conditions, is_ready }) => reason && (conditions.length || !is_ready))
        .map(({ number, name, reason }) => (
          <p key={number}>
            {name}: {reason}
          </p>
        ))}
      {runbook.length > 0 && (
        <p class="help">
          What to do:
          {runbook.map((section) => (
            <a key={section} href={`/runbook#${section}`}>
              {section.replaceAll("-", " ")}
            </a>
          ))}
        </p>
      )}
      <h2>Nodes</h2>
      <Table titles={["Name", ...columns.map(([title]) => title)]}>
        {nodes.map((node) => (
          <tr key={node.number}>
            <th scope="row">{node.name}</th>
            {columns.map(([title, textOf]) => (
              <td
                key={title}
                class={
                  title === "State" && (!node.is_ready || node.conditions.length) ? "unwell" : ""
                }
              >
                {textOf(node) || "–"}
              </td>
            ))}
          </tr>
        ))}
      </Table>
      {silent.length > 0 && (
        <>
          <h2>Shards that cannot be written</h2>
          <Shards shards={silent} nameOf={nameOf} />
        </>
      )}
      <details>
        <summary>All shards</summary>
        <Shards shards={shards} nameOf={nameOf} />
      </details>
    </>
  );
}

function Shards({ shards, nameOf }: { shards: Shard[]; nameOf: (node: number | null) => string }) {
  return (
    <Table titles={["Shard", "Leader", "Replicas on", "Entries behind"]}>
      {shards.map((shard) => (
        <tr key={shard.shard}>
          <th scope="row">{shard.is_system ? "system" : shard.shard}</th>
          <td class={shard.leader === null ? "unwell" : ""}>{nameOf(shard.leader)}</td>
          <td>
            {shard.replicas
              .map(({ node }) => nameOf(node))
              .sort()
              .join(", ")}
          </td>
          <td>{number(shard.lag)}</td>
        </tr>
      ))}
    </Table>
  );
}

function Table({ titles, children }: { titles: string[]; children: ComponentChildren }) {
  return (
    <div class="table" tabIndex={0} role="region" aria-label={titles[0]}>
      <table>
        <thead>
          <tr>
            {titles.map((title) => (
              <th key={title} scope="col">
                {title}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>{children}</tbody>
      </table>
    </div>
  );
}

function stateOf(node: Node): string {
  const states = node.conditions.map((condition) => condition.replaceAll("_", " "));
  if (node.draining) states.push("draining");
  else if (node.cordoned) states.push("gets no new replicas");
  if (node.is_alive && !node.is_ready) states.unshift("starting");
  return states.join(", ") || "ready";
}
