import assert from "node:assert/strict";
import { inspect } from "node:util";

import { Client, InvalidArgument, startNode, TooLarge, VersionTooOld } from "flotilla-kv";

import { collect, eventually, keysOf, sleep, test, textOf, times } from "./helpers.mjs";

test("a wrong argument is an error before anything is sent", async (rig) => {
  const relay = await rig.relay();
  const db = rig.connect(relay.address);
  for (const [call, message] of [
    [() => db.get(7), /the key is a number/],
    [() => db.get(""), /empty/],
    [() => db.get("\ud800"), /surrogate/],
    [() => db.get("k", { snapshot: 5 }), /bigint/],
    [() => db.get("k", new AbortController().signal), /pass an object/],
    [() => db.getMany("key"), /array of keys/],
    [() => db.put("k"), /the value is undefined/],
    [() => db.put("k", { a: 1 }), /of type Object/],
    [() => db.put("k", new Uint16Array(1)), /Uint16Array/],
    [() => db.put("k", "v", 60), /pass an object/],
    [() => db.put("k", "v", { ttl: 60 }), /no option "ttl".*ttlMs/],
    [() => db.put("k", "v", { ttlMs: 0 }), /above 0/],
    [() => db.put("k", "v", { ttlMs: NaN }), /NaN/],
    [() => db.put("k", "v", { ttlMs: 1, keepTtl: true }), /only one/],
    [() => db.put("k", "v", { ifExists: "false" }), /boolean/],
    [() => db.put("k", "v", { ifVersion: null }), /null/],
    [() => db.put("k", "v", { signal: new AbortController() }), /AbortSignal/],
    [() => db.put("k".repeat(65_536), "v"), /65535/],
    [() => db.add("k", 0.5), /integer/],
    [() => db.add("k", "1"), /integer/],
    [() => db.add("k", 1n << 63n), /64 bits/],
    [() => db.scan(), /the prefix is undefined/],
    [() => db.scan("a/", { limit: -1 }), /at least 0/],
    [() => db.scan("a/", { after: "2" }), /outside the prefix/],
    [() => db.deleteRange("o/ada/", { start: "2" }), /outside the prefix/],
    [() => db.deleteRange(""), /allKeys/],
    [() => db.deleteRange("a", { end: "" }), /end is empty/],
    [() => db.deleteRange("a", { allKeys: true }), /allKeys/],
    [() => db.watch("a", { after: "17" }), /position/],
    [() => db.watch("a", { after: 17n }), /use afterVersion/],
    [() => db.watch("a", { after: `${"1".repeat(16)}-${"0".repeat(16)}` }), /position/],
    [
      () => db.watch("a", { after: `${"1".repeat(16)}-${"1".repeat(16)}`, afterVersion: 1n }),
      /one/,
    ],
    [() => db.transact(), /function/],
    [() => db.withLock("name"), /function/],
    [() => db.withLock("name", () => {}, { ttlMs: 10 }), /1000/],
    [() => new Client({ endpoints: "a:1" }), /first, and then the options/],
    [() => new Client(" , "), /no endpoints/],
    [() => new Client("a:1/v1"), /without a path/],
    [() => new Client("http://a:1", { token: "t" }), /https/],
    [() => new Client("a:1", { ca: "certs/ca.crt" }), /contents/],
    [() => new Client("a:1", { token: "a\nb" }), /special character/],
  ]) {
    await assert.rejects(
      async () => call(),
      { name: /InvalidArgument|TooLarge/, message },
      `${call}`,
    );
  }
  assert.equal(relay.connections, 0);
  await assert.rejects(db.put("k", new Uint8Array(25 << 20)), TooLarge);
});

test("of several writers that have found no key, one wins", async ({ db }) => {
  const row = await db.get("k");
  await assert.rejects(db.put("k", "", { ifVersion: row?.version }), /0n for a key that must not/);
  await assert.rejects(db.delete("k", { ifValue: row?.value }), /ifValue is undefined/);
  const put = () =>
    db.put("k", "", { ifVersion: row?.version ?? 0n }).then(
      () => "won",
      (e) => e.name,
    );
  assert.deepEqual((await times(3, put)).sort(), ["ConditionFailed", "ConditionFailed", "won"]);
});

test("bytes are copied at the call, from a view's own part of its buffer", async ({ db }) => {
  const buffer = new TextEncoder().encode("keyvalue");
  const put = db.put(buffer.subarray(0, 3), buffer.subarray(3));
  buffer.fill(0);
  const version = await put;
  const row = await db.get("key");
  assert.deepEqual([row.text(), row.version, row.expires], ["value", version, undefined]);
  await db.put("text", "\ufeffé😀");
  assert.equal(await textOf(db, "text"), "\ufeffé😀");
});

test("after is exclusive in both directions", async ({ db }) => {
  const keys = ["p/", "p/a", "p/a\0", "p/\uffff", "p/😀"];
  await times(keys.length, (i) => db.put(keys[i], ""));
  await db.put("p0", "");
  for (const reverse of [false, true]) {
    const seen = [];
    for (
      let page;
      (page = await keysOf(db.scan("p/", { reverse, limit: 2, after: seen.at(-1) }))).length;
    ) {
      seen.push(...page);
    }
    assert.deepEqual(seen, reverse ? keys.toReversed() : keys);
  }
  assert.deepEqual(await keysOf(db.scan("p/", { limit: 0 })), []);
  assert.deepEqual(await keysOf(db.scan("p/", { start: "p/b", end: "p/a" })), []);
});

test("getMany spans requests and pages", async ({ db }) => {
  const keys = Array.from({ length: 10_050 }, (_, i) => `k${i}`);
  await db.transact((tx) => keys.forEach((key) => tx.put(key, key.padEnd(200))));
  const rows = await db.getMany([...keys, "missing", "k0"]);
  assert.deepEqual(
    rows.map((row) => row?.text().trim()),
    [...keys, undefined, "k0"],
  );
});

test("a short scan does not fetch a megabyte", async (rig) => {
  await times(300, (i) => rig.db.put(`k${i}`, new Uint8Array(10_000)));
  const relay = await rig.relay();
  for await (const row of rig.connect(relay.address).scan("k")) if (row) break;
  assert.ok(relay.receivedBytes < 200_000, `${relay.receivedBytes} bytes`);
});

test("a slow scan or view keeps its snapshot, even if its loop never yields", async (rig) => {
  const node = await rig.node("--gc-window=5s");
  const db = rig.connect(node.endpoint);
  const fill = (value) => times(600, (i) => db.put(`k${1000 + i}`, value.padEnd(4000)));
  await fill("old");
  const rows = db.scan("k");
  const seen = [(await rows.next()).value];
  await fill("new");
  for await (const row of rows) {
    if (seen.push(row) < 80) Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 150);
  }
  assert.deepEqual([...new Set(seen.map((row) => row.text().trim()))], ["old"]);
  assert.equal(seen.length, 600);

  const unheld = await db.put("k0", "");
  await db.view(async (view) => {
    await view.get("k1000");
    await fill("newer");
    // The cluster has then collected what is older than the view.
    for (const lost = () => db.get("k0", { snapshot: unheld - (1n << 30n) }); ; await sleep(200)) {
      if (
        await lost().then(
          () => false,
          (error) => error instanceof VersionTooOld,
        )
      )
        break;
    }
    await sleep(6000);
    assert.equal((await textOf(view, "k1599")).trim(), "new");
  });
});

test("close fails the calls in progress, and later ones", async (rig) => {
  const relay = await rig.relay();
  const db = rig.connect(relay.address);
  relay.onRequest = () => relay.count("commit") > 0 && relay.freeze();
  const put = db.put("k", "v");
  await eventually(() => relay.count("commit") > 0);
  const calls = Promise.allSettled([put, db.get("k"), collect(db.scan(""))]);
  await sleep(10);
  db.close();
  const names = (await calls).map((call) => call.reason.name);
  assert.deepEqual(names, ["OutcomeUnknown", "InvalidArgument", "InvalidArgument"]);
  await assert.rejects(db.get("k"), InvalidArgument);
  await assert.rejects(collect(db.watch("k")), /closed/);
});

test("printing a client, or an error, shows no token", async (rig) => {
  const db = rig.connect(rig.endpoint, { token: "s3cret" });
  const error = await db.get("k").catch((e) => e);
  assert.match(error.message, /no TLS/);
  assert.doesNotMatch(inspect([db, error], { depth: 20 }), /s3cret/);
});

test("startNode says why it has failed", async () => {
  await assert.rejects(startNode({ binary: "no-such-binary" }), /cannot find no-such-binary/);
  await assert.rejects(startNode({ flags: ["--no-such-flag"] }), /no-such-flag/);
});

test("every key and value has a buffer of its own", async ({ db }) => {
  const afterVersion = await db.put("first", "");
  await times(5, (i) => db.put(`k${i}`, "v".repeat(i)));
  const rows = [
    await db.get("k3"),
    ...(await collect(db.scan("k"))),
    ...(await db.watch("k", { afterVersion }).next()).value.events,
    await db.transact((tx) => (tx.put("own", "write"), tx.get("own"))),
  ];
  const election = db.election("election");
  const leader = await election.campaign("me", () => election.leader());
  const all = [leader.value, ...rows.flatMap((row) => [row.key, row.value])];
  for (const bytes of all) {
    assert.ok(Buffer.isBuffer(bytes));
    assert.equal(bytes.buffer.byteLength, bytes.length);
  }
  assert.equal(new Set(all.map((bytes) => bytes.buffer)).size, all.length);
});

test("json parses a value", async ({ db }) => {
  await db.put("user", '{"name": "Zoë"}');
  assert.deepEqual((await db.get("user")).json(), { name: "Zoë" });
});

test("each increment returns its own sum", async (rig) => {
  const clients = [rig.db, rig.connect()];
  const sums = await times(300, (i) => clients[i % 2].increment("n"));
  assert.deepEqual(
    sums.map(Number).sort((a, b) => a - b),
    await times(300, (i) => i + 1),
  );
  assert.equal(await rig.db.increment("n", -(1n << 60n)), 300n - (1n << 60n));

  const relay = await rig.relay();
  relay.onResponse = (data) => data.includes('{"version"') && sleep(20);
  assert.equal(await rig.connect(relay.address).increment("brief", 5, { ttlMs: 1 }), 5n);
});

test("an increment whose sum cannot be read does not deny its addition", async (rig) => {
  const relay = await rig.relay();
  const db = rig.connect(relay.address);
  relay.onRequest = (data) => data.includes('"keys"') && db.close();
  await assert.rejects(db.increment("n"), { maybeApplied: true, message: /was applied/ });
  assert.equal(await textOf(rig.db, "n"), "1");
});
