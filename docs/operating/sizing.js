// The calculator of sizing.md. `make bench NAME=sizing` compares it with real nodes.
"use strict";

/** Value, unit and meaning. `make bench NAME=sizing ARGS=--write` measures all but
 * those of the search index, which sizing.md describes. */
const COSTS = {
  append: [601, "µs", "CPU time of a message on the node that leads its shard"],
  appendToken: [0.166, "µs", "for each of its tokens"],
  replica: [255, "µs", "CPU time of each further replica"],
  replicaToken: [0, "µs", "for each token"],
  detour: [43.2, "µs", "CPU time if the message reaches another node first"],
  window: [216, "µs", "CPU time of a window"],
  windowToken: [0.00117, "µs", "for each of its tokens"],
  windowDetour: [669, "µs", "CPU time if another node is asked for the window"],
  awake: [44.3, "ms", "CPU time a second of a node that gets few requests"],
  message: [76.5, "bytes", "of disk for a message without its text"],
  token: [3.12, "bytes", "of disk for each of its tokens, compressed"],
  indexed: [53, "bytes", "of disk for a message in the search index, also after it is trimmed"],
  indexedToken: [2.1, "bytes", "for each of its tokens"],
  key: [49.2, "bytes", "of disk for the idempotency key that our clients send with it"],
  context: [217, "bytes", "of disk for a context without its messages"],
  logged: [1.64, "bytes", "of disk for the log for each byte that was stored, until it is full"],
  log: [75.9, "MiB", "of disk for the log, at most"],
  start: [141, "MiB", "of memory for an empty node"],
  cached: [4.01, "bytes", "of memory for each byte that was stored, until the caches are full"],
  full: [342, "MiB", "of memory for a node with full caches"],
};

const BUSY_MAX = 0.7; // of a core, while one node is unreachable
const MEMORY_MAX = 0.5;
const DISK_MAX = 0.75;
const WAL_SHARE = 0.25; // of the data
const WAL_MIB = [0.25, 4]; // the lowest and the highest limit, for each shard
const SHARDS_MIN = 32;
const SHARDS_PER_NODE = 8;
const NODES_MAX = 128; // has 1,024 shards, the most

const DAY_S = 86400;
const MIB = 2 ** 20;
const cost = Object.fromEntries(Object.entries(COSTS).map(([name, [value]]) => [name, value]));

/** What the form asks for: label and typical value. `use` and `size` take these fields. */
const FIELDS = {
  peak: ["Messages a second, at the busiest time", 100],
  average: ["Messages a second, on average", 20],
  tokens: ["Tokens in a message", 100],
  windows: ["Windows read a second, at the busiest time", 100],
  windowTokens: ["Tokens in a window", 8000],
  contexts: ["Contexts", 1000000],
  days: ["Days of history", 365],
  keep: ["With an archive: messages of a context that stay (0: all)", 0],
  replicas: ["Replicas of each shard (1, 3 or 5)", 3],
};

const shardsFor = (nodes) =>
  Math.max(SHARDS_MIN, 2 ** Math.ceil(Math.log2(SHARDS_PER_NODE * nodes)));

/**
 * What each of `nodes` nodes uses: cores, and bytes of memory and disk. `history` is the part of the
 * disk for messages, search index, keys and contexts. `shard` is the size of one shard.
 */
function use(load, nodes) {
  const { peak, tokens, windows, windowTokens, contexts, keep, replicas } = load;
  const detours = 1 - 1 / nodes;
  const cpu =
    peak * (cost.append + cost.appendToken * tokens + cost.detour * detours) +
    peak * (replicas - 1) * (cost.replica + cost.replicaToken * tokens) +
    windows * (cost.window + cost.windowToken * windowTokens + cost.windowDetour * detours);

  const share = replicas / nodes;
  const messages = load.average * load.days * DAY_S;
  const kept = keep > 0 ? Math.min(messages, keep * contexts) : messages;
  const text = cost.message + cost.token * tokens;
  const rest = messages * cost.key + contexts * cost.context;
  const index = messages * (cost.indexed + cost.indexedToken * tokens);
  const data = share * (kept * text + index + rest);
  const written = share * (messages * text + rest);
  const log = Math.min(written * cost.logged, cost.log * MIB);
  const [low, high] = WAL_MIB.map((each) => each * MIB * shardsFor(nodes) * share);
  const journals = Math.min(Math.max(low, WAL_SHARE * data), high);
  const caches = Math.min(written * cost.cached, (cost.full - cost.start) * MIB);
  return {
    cores: cpu / 1e6 / nodes + cost.awake / 1e3,
    memory: cost.start * MIB + caches,
    disk: data + log + journals,
    history: data,
    shard: data / share / shardsFor(nodes),
  };
}

/** The cluster for a load. It also works while one node is unreachable. */
function size(load) {
  const rounded = (bytes, step) => step * Math.ceil(bytes / step);
  let nodes = load.replicas;
  const isBusy = () => (use(load, nodes).cores * nodes) / Math.max(1, nodes - 1) > BUSY_MAX;
  while (isBusy() && nodes < NODES_MAX) nodes += 1;
  // Without a lost node, the others hold its replicas too, if they do not have them already.
  const holders = nodes > load.replicas ? nodes - 1 : nodes;
  const { memory, disk, shard } = use(load, holders);
  const snapshots = nodes > 1 ? 2 * shard : 0;
  return {
    nodes,
    cores: 1,
    memory: rounded(memory / MEMORY_MAX, 512 * MIB),
    disk: rounded((disk + snapshots) / DISK_MAX, 1024 * MIB),
    shards: shardsFor(nodes),
    busy: use(load, nodes).cores,
    isEnough: !isBusy(),
  };
}

const gib = (bytes) => `${(bytes / 1024 / MIB).toLocaleString("en")} GiB`;

/** The result in words, as the page shows it. */
function describe(load) {
  const found = size(load);
  return {
    Nodes: found.isEnough ? `${found.nodes}` : `more than ${NODES_MAX}: use several clusters`,
    "CPU of each": `${found.cores} core, ${Math.round(100 * found.busy)} % busy`,
    "Memory of each": gib(found.memory),
    "Disk of each": gib(found.disk),
    Shards: `${found.shards}`,
  };
}

/** The same for the `spec` of a ContextCluster. */
function resource(load) {
  const { nodes, cores, memory, disk, shards } = size(load);
  const memoryMi = `${memory / MIB}Mi`;
  const archive = `
  archive: {tailKeep: ${load.keep}, postgres: {secretRef: {name: YOUR-SECRET}}}`;
  return `spec:
  replicas: ${nodes}
  shards: {count: ${shards}, replicationFactor: ${load.replicas}}
  storage: {size: ${disk / 1024 / MIB}Gi}
  resources:
    requests: {cpu: "${cores}", memory: ${memoryMi}}
    limits: {memory: ${memoryMi}}${load.keep > 0 ? archive : ""}`;
}

/** Put the form into the page. */
function show(container) {
  const element = (name, properties) => Object.assign(document.createElement(name), properties);
  const inputs = Object.entries(FIELDS).map(([name, [label, value]]) => {
    const input = element("input", { type: "number", name, value, min: 0, step: "any" });
    const row = element("label", { textContent: label });
    row.append(input);
    container.append(row);
    return input;
  });
  const output = container.appendChild(element("output", {}));
  const yaml = container.appendChild(element("pre", {}));
  const update = () => {
    const load = Object.fromEntries(inputs.map((input) => [input.name, Number(input.value)]));
    const isComplete = inputs.every((input) => input.value !== "" && input.validity.valid);
    const isValid = isComplete && [1, 3, 5].includes(load.replicas);
    const rows = isValid
      ? Object.entries(describe(load))
      : [["Each field needs a number, and there are 1, 3 or 5 replicas.", ""]];
    output.replaceChildren(
      ...rows.flatMap(([name, value]) => [
        element("span", { textContent: name }),
        element("strong", { textContent: value }),
      ]),
    );
    yaml.textContent = isValid ? resource(load) : "";
  };
  container.addEventListener("input", update);
  update();
}

if (typeof document === "undefined") module.exports = { COSTS, FIELDS, describe, resource, size, use };
else show(document.getElementById("calculator"));
