// Endpoints that lead to a cluster which has nothing to do with the client's.

import assert from "node:assert/strict";
import dns from "node:dns";
import http from "node:http";

import { startNode } from "flotilla-kv";

import { collect, eventually, gate, keysOf, test, textOf, times } from "./helpers.mjs";

let unrelated;

function testWithTwo(name, body) {
  test(name, async (rig) => {
    const { endpoint: other } = await (unrelated ??= startNode());
    await Promise.all([rig.db.put("site", "a"), rig.connect(other).put("site", "b")]);
    await body(rig, other);
    assert.deepEqual(await keysOf(rig.connect(other).scan("")), ["site"]);
  });
}

const twoClusters = { name: "InvalidArgument", message: /unrelated clusters, \w{16} at .* and / };

testWithTwo("no call continues in an unrelated cluster, of either release", async (rig, other) => {
  const [current, older] = [
    await rig.relay(other),
    await rig.relayWithout("Flotilla-Follows", other),
  ];
  for (const foreign of [current, older]) {
    const relay = await rig.relay();
    const db = rig.connect(relay.address, { timeoutMs: 1500 });
    await db.put("k", "");
    relay.cut(foreign.address);
    const calls = [
      db.get("site"),
      db.get("missing"),
      db.put("k", ""),
      db.put("large", new Uint8Array(20_000)),
      db.deleteRange("site"),
      db.transact((tx) => tx.put("written", "")),
      db.withLock("lock", assert.fail),
      collect(db.scan("")),
      collect(db.watch("")),
    ];
    await times(calls.length, (i) => assert.rejects(calls[i], /has not taken over from this/));
    relay.cut(rig.endpoint);
    assert.equal(await textOf(db, "site"), "a");
  }
  assert.equal(current.sent.split("Flotilla-Follows").length - 1, current.count(""));
});

testWithTwo("an unrelated cluster is named although it answers late", async (rig, other) => {
  const relay = await rig.relay();
  const db = rig.connect(relay.address, { timeoutMs: 3000 });
  await db.get("site");
  const done = gate();
  relay.onResponse = () => {
    const next = gate();
    relay.onRequest = () => next.resolve();
    return Promise.race([next, done]);
  };
  relay.cut(other);
  await assert.rejects(db.get("site"), /has not taken over from this/);
  done.resolve();
});

testWithTwo("an endpoint that turns to an unrelated cluster is avoided", async (rig, other) => {
  const relays = await times(2, () => rig.relay());
  const db = rig.connect(relays.map((relay) => relay.address));
  await db.get("site");
  relays.find((relay) => relay.count("read") > 0).cut(other);
  await db.put("k", "");
  assert.deepEqual([await textOf(db, "site"), await textOf(rig.db, "k")], ["a", ""]);
});

/** Holds the responses of relays until each has one, so that none is late. */
function answerTogether(relays) {
  const arrivals = relays.map(gate);
  for (const [i, relay] of relays.entries()) {
    relay.onResponse = () => (arrivals[i].resolve(), Promise.all(arrivals));
  }
  return relays.map((relay) => relay.address);
}

testWithTwo("a new client fails for good if its endpoints disagree", async (rig, other) => {
  const relays = [await rig.relay(), await rig.relay(other)];
  const db = rig.connect([...answerTogether(relays), "127.0.0.1:1"]);
  await times(3, () => assert.rejects(db.put("k", ""), twoClusters));
  relays[1].cut(rig.endpoint);
  await assert.rejects(db.get("site"), twoClusters);
  for (const relay of relays) assert.equal(relay.count(""), 0);
});

testWithTwo("so does one whose name has addresses in both", async (rig, other) => {
  const first = await rig.relay();
  const port = Number(first.address.split(":")[1]);
  answerTogether([first, await rig.relay(other, port, "127.0.0.2")]);
  const { lookup } = dns;
  rig.cleanups.push(() => (dns.lookup = lookup));
  const addresses = ["127.0.0.1", "127.0.0.2"].map((address) => ({ address, family: 4 }));
  dns.lookup = (host, options, done) =>
    host === "localhost" ? setImmediate(done, null, addresses) : lookup(host, options, done);
  await assert.rejects(rig.connect(`localhost:${port}`).get("site"), twoClusters);
});

test("an unavailable cluster counts as a second one, unless it is a standby", async (rig) => {
  for (const [headers, outcome] of [
    [{}, "InvalidArgument"],
    [{ "Flotilla-Standby": "true" }, undefined],
  ]) {
    const server = http.createServer((request, response) =>
      response.writeHead(503, { "Flotilla-Cluster": "000000000000000b", ...headers }).end(),
    );
    const db = rig.connect(
      answerTogether([await rig.relay(), await rig.relay(await rig.listen(server))]),
    );
    assert.equal(await db.get("k").catch(({ name }) => name), outcome);
  }
});

testWithTwo(
  "a silent endpoint does not stop a client, but its late answer counts",
  async (rig, other) => {
    const [slow, answered] = [await rig.relay(other), gate()];
    slow.onResponse = () => answered;
    const db = rig.connect([rig.endpoint, slow.address]);
    assert.equal(await textOf(db, "site"), "a");
    answered.resolve();
    await eventually(() => db.get("site").then(() => false, Boolean));
    await assert.rejects(db.get("site"), twoClusters);
  },
);

testWithTwo("a new client prefers a successor to its predecessor", async (rig, other) => {
  const successor = await rig.successor(other);
  await times(8, async () => {
    const db = rig.connect(answerTogether([await rig.relay(), await rig.relay(successor)]));
    assert.equal(await textOf(db, "site"), "b");
  });
});

testWithTwo("the first calls to one address cannot end in two clusters", async (rig, other) => {
  const [relay, arrived, answered] = [await rig.relay(other), gate(), gate()];
  const db = rig.connect(relay.address);
  relay.onResponse = () => {
    relay.onResponse = () => {};
    arrived.resolve();
    return answered;
  };
  const first = keysOf(db.scan("k"));
  await arrived;
  relay.target = rig.endpoint;
  await db.put("k", "");
  answered.resolve();
  assert.deepEqual(await first, ["k"]);
});
