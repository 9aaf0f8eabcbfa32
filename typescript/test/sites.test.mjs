// The endpoint moves to a successor, whose clock has passed the first cluster's versions.

import assert from "node:assert/strict";

import { OutcomeUnknown, SessionEnded, VersionTooOld } from "flotilla-kv";

import { collect, gate, test, textOf } from "./helpers.mjs";

function testSwitch(name, body) {
  test(name, async (rig) => {
    const [relay, other] = [await rig.relay(), await rig.successor((await rig.node()).endpoint)];
    await rig.connect(other).put("site", "b");
    await rig.db.put("site", "a");
    await body({ rig, relay, other, db: rig.connect(relay.address) });
  });
}

testSwitch("a watch stays in its cluster", async ({ rig, relay, other, db }) => {
  const watch = db.watch("k", { progress: true });
  const { version: afterVersion, position: after } = (await watch.next()).value;
  relay.cut(other);
  await assert.rejects(collect(watch), VersionTooOld);
  await assert.rejects(collect(db.watch("k", { afterVersion })), VersionTooOld);
  await assert.rejects(collect(rig.connect(other).watch("k", { after })), VersionTooOld);
  await db.watch("k", { afterVersion: await db.put("k", "newer"), progress: true }).next();
});

testSwitch("a watch leaves a cluster that still serves", async ({ rig, relay, other, db }) => {
  const watch = db.watch("k", { progress: true });
  await watch.next();
  relay.target = other;
  assert.equal(await textOf(db, "site"), "b");
  await rig.db.put("k", "lost");
  await assert.rejects(watch.next(), VersionTooOld);
});

testSwitch("a snapshot stays in its cluster", async ({ relay, other, db }) => {
  await db.put("k1", new Uint8Array(100_000)); // fills the first page
  const snapshot = await db.put("k2", "");
  const rows = db.scan("k");
  await rows.next();
  relay.cut(other);
  await assert.rejects(rows.next(), VersionTooOld);
  assert.ok(await db.get("k1", { snapshot: await db.put("k1", "new") }));
  await assert.rejects(db.get("k2", { snapshot }), VersionTooOld);
});

for (const reader of ["tx", "db"]) {
  testSwitch(`a transaction runs again after ${reader}.get`, async ({ relay, other, db }) => {
    await db.transact(async (tx) => {
      const site = await textOf(tx, "site");
      if (site === "a") {
        relay.cut(other);
        await { tx, db }[reader].get("more");
      }
      tx.put("copy", site);
    });
    assert.equal(await textOf(db, "copy"), "b");
  });
}

testSwitch("a write is not repeated in another cluster", async ({ relay, other, db }) => {
  relay.onResponse = (data) => data.includes('{"version"') && relay.cut(other);
  await assert.rejects(db.add("counter", 1), OutcomeUnknown);
  assert.equal(await db.get("counter"), undefined);
});

testSwitch("a lost lock ends with the new cluster's first answer", ({ relay, other, db }) => {
  const run = async (lock) => {
    relay.cut(other);
    assert.equal(await textOf(db, "site"), "b");
    assert.ok(lock.signal.reason instanceof SessionEnded);
  };
  return assert.rejects(db.withLock("lock", run, { ttlMs: 3_600_000 }), SessionEnded);
});

testSwitch("a late answer of the old cluster does not lead back", async ({ relay, other, db }) => {
  const lost = await db.put("site", "a");
  const [arrived, released] = [gate(), gate()];
  relay.onRequest = () => {
    relay.onRequest = arrived.resolve() ?? (() => {});
    return released;
  };
  const late = db.get("site");
  await arrived;
  relay.target = other;
  assert.equal(await textOf(db, "site"), "b");
  released.resolve();
  await late;
  await assert.rejects(collect(db.watch("k", { afterVersion: lost })), VersionTooOld);
  assert.equal(await textOf(db, "site"), "b");
});
