// From one URL the client finds the leaders. The cluster is played, in virtual time.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";

import { blake2b64 } from "../dist/esm/blake2b.js";
import { Exchange } from "../dist/esm/exchange.js";

/** A cluster with one shard. The host `service` leads to node a; nodes advertise their names. */
class Played {
  now = 0;
  members = ["a", "b"];
  leader = "b";
  /** @type {Record<string, string | undefined>} By host: the node that responds there. */
  hosts = { service: "a", a: "a", b: "b" };
  /** @type {Record<string, [number, string][]>} By host: its next errors. */
  errors = {};
  /** @type {string[]} */
  probed = [];
  /** @type {string[]} */
  #asked = [];

  constructor(urls = ["http://service"], retryMs = 0, discovers = true) {
    /** @type {Partial<import("../dist/esm/exchange.js").Runtime>} */
    const runtime = {
      fetch: async (url, init) => this.#respond(new URL(`${url}`), new Headers(init?.headers)),
      now: () => this.now,
      sleep: async (ms) => void (this.now += ms),
    };
    this.exchange = new Exchange(urls, { Authorization: "key" }, 1e4, retryMs, runtime, discovers);
  }

  /** Make some calls. Returns the hosts that got the last one. */
  async asked(count = 1) {
    while (count--) {
      this.#asked = [];
      await this.exchange.send({ method: "GET", path: "/v1/contexts/x/tail?limit=1" });
      await setImmediate();
    }
    return this.#asked.join(" ");
  }

  /** @param {URL} url @param {Headers} sent */
  #respond({ host, pathname }, sent) {
    if (pathname.includes("/contexts/")) this.#asked.push(host);
    if (!sent.has("Authorization")) this.probed.push(host);
    const [name, leader] = [this.hosts[host], this.leader];
    if (!name) throw new TypeError("fetch failed");
    const headers = {
      "X-Context-Node-Id": name,
      "X-Context-Node": name,
      "X-Context-Leader": leader,
      "Retry-After": "3",
    };
    const [status, error] = this.errors[host]?.pop() ?? [];
    if (status) return Response.json({ error, message: "", details: {} }, { status, headers });
    const nodes = this.members.map((id) => ({
      id,
      url: `http://${id}`,
      shards: id === leader ? [0] : [],
    }));
    return Response.json({ shards: 1, nodes }, { headers });
  }
}

test("the hash is that of the nodes", () => {
  assert.deepEqual(["", "chat-42", "x".repeat(128), "x".repeat(129)].map(blake2b64), [
    0xe4a6a0577479b2b4n,
    0xdb01020124a05e8cn,
    0x901ce374e8e12402n,
    0x18de14b9d8eea5a3n,
  ]);
});

test("the map follows a new node", async () => {
  const played = new Played();
  assert.deepEqual([await played.asked(8), await played.asked()], ["service", "b"]);
  Object.assign(played, { members: ["a", "c"], leader: "c", now: 2_000 }).hosts.c = "c";
  assert.deepEqual([await played.asked(8), await played.asked()], ["b", "c"]);
  assert.deepEqual(played.probed, ["a", "b", "c"]);
});

for (const there of [undefined, "a node of another cluster"]) {
  test(`a leader that gives way to ${there ?? "nothing"} costs no pause and no retry`, async () => {
    const played = new Played();
    await played.asked(8);
    played.hosts.b = there;
    assert.deepEqual([await played.asked(), played.now], ["b service", 0]);
    played.now = 2_000;
    assert.deepEqual([await played.asked(20), played.probed], ["service", ["a", "b", "b"]]);
  });
}

test("other nodes serve when the given one is dead", async () => {
  const played = new Played(undefined, 60_000);
  played.leader = "a";
  await played.asked(8);
  Object.assign(played, { hosts: { b: "b" }, members: ["b"], leader: "b" });
  assert.deepEqual([await played.asked(), await played.asked()], ["a service b", "b"]);
});

test("a node that was not heard for long is probed again", async () => {
  const played = new Played();
  await played.asked(8);
  played.now = 61_000;
  assert.deepEqual([await played.asked(8), await played.asked()], ["service", "b"]);
});

test("a client that reaches no node rarely tries again", async () => {
  const played = new Played();
  Object.assign(played, { members: [..."abcdefghi"], hosts: { service: "a" } });
  for (; played.now < 3_600_000; played.now += 1_000) assert.equal(await played.asked(), "service");
  assert.equal(played.probed.length, 16);
});

test("https is never left for http, and discovery can be turned off", async () => {
  for (const played of [new Played(["https://service"]), new Played(undefined, 0, false)]) {
    assert.deepEqual([await played.asked(20), played.probed], ["service", []]);
  }
});

test("given URLs serve where the advertised ones do not", async () => {
  const played = new Played(["http://one", "http://two"]);
  played.hosts = { one: "a", two: "b" };
  assert.deepEqual([await played.asked(8), await played.asked()], ["one", "two"]);
});

test("a proxy that adds the key is not bypassed", async () => {
  const played = new Played();
  await played.asked(8);
  played.errors.b = [[401, "unauthenticated"]];
  assert.equal(await played.asked(), "b service");
  played.now = 100_000;
  assert.equal(await played.asked(20), "service");
});

test("an overloaded leader is waited for, and a stopping one is not", async () => {
  const played = new Played(undefined, 60_000);
  await played.asked(8);
  played.errors.b = [[503, "unavailable"]];
  assert.deepEqual([await played.asked(), played.now], ["b service", 0]);
  played.errors.b = [[503, "overloaded"]];
  assert.equal(await played.asked(), "b b");
  assert(played.now >= 3_000);
});
