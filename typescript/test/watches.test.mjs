import assert from "node:assert/strict";

import { collect, eventually, keysOf, sleep, test, times } from "./helpers.mjs";

test("a watch resumes without a gap or a repeat, and yields whole versions", async (rig) => {
  const relay = await rig.relay();
  const after = await rig.db.view((view) => view.get("k0").then(() => view.position));
  const write = (i) =>
    rig.db.transact((tx) => {
      for (let key = 0; key < 20; key++) tx.put(`k${key}`, `${i}`.padEnd(30_000));
    });
  for (let i = 0; i < 10; i++) await write(i);
  let cutAt = 0;
  relay.onResponse = () => {
    if (relay.receivedBytes < cutAt + 2_500_000) return;
    cutAt = relay.receivedBytes;
    relay.cut();
  };
  const seen = [];
  for await (const { events } of rig.connect(relay.address).watch("k", { after })) {
    assert.equal(events.length % 20, 0);
    if (seen.push(...events.map((event) => Number(event.text()))) >= 200) break;
  }
  assert.deepEqual(
    seen,
    Array.from({ length: 200 }, (_, i) => Math.floor(i / 20)),
  );
  assert.ok(relay.connections > 1);
  await eventually(() => relay.open.size === 0);
});

test("a watch continues from a scan, a view or a batch, also in another client", async (rig) => {
  const { db } = rig;
  const version = await db.put("k1", "");
  const [scan, watch] = [db.scan("k"), db.watch("k", { progress: true })];
  await collect(scan);
  const viewed = await db.view((view) => collect(view.scan("k")).then(() => view.position));
  const { position } = (await watch.next()).value;
  await db.put("k2", "");
  const starts = [scan.position, viewed, position].map((after) => ({ after }));
  for (const start of [...JSON.parse(JSON.stringify(starts)), { afterVersion: version }]) {
    const batch = (await rig.connect().watch("k", start).next()).value;
    assert.deepEqual(await keysOf(batch.events), ["k2"]);
    assert.equal(batch.position.slice(16), `-${batch.version.toString(16).padStart(16, "0")}`);
  }
});

test("what has not read its keys has no position", async ({ db }) => {
  const [, , snapshot] = await times(3, (i) => db.put(`k${i}`, ""));
  const [unread, unfinished, limited] = [{ snapshot }, {}, { limit: 1 }].map((o) =>
    db.scan("k", o),
  );
  await Promise.all([unfinished.next(), collect(limited)]);
  for (const scan of [unread, unfinished, limited])
    assert.throws(() => scan.position, /no position/);
  await db.view((view) => assert.throws(() => view.position, /no position/), { snapshot });
  await db.transact((tx) => tx.get("k0").then(() => assert.ok(!("position" in tx))));
});

test("a watch outlasts an outage that is longer than the timeout", async (rig) => {
  const relay = await rig.relay();
  const watch = rig.connect(relay.address, { timeoutMs: 1000 }).watch("k", { progress: true });
  assert.deepEqual((await watch.next()).value.events, []);
  relay.cut("127.0.0.1:1");
  await rig.db.put("k", "v", { ttlMs: 1 });
  sleep(2500).then(() => relay.cut(rig.endpoint));
  const seen = [];
  for await (const { events } of watch) if (seen.push(...events.map((e) => e.deleted)) > 1) break;
  assert.deepEqual(seen, [false, true]);
});

test("a position that names no cluster is refused", async ({ db }) => {
  const after = `${"0".repeat(16)}-${(await db.put("k", "")).toString(16).padStart(16, "0")}`;
  await assert.rejects(db.watch("k", { after, progress: true }).next(), { name: "VersionTooOld" });
});

test("closing the client ends a watch, and a signal rejects it", async (rig) => {
  const relay = await rig.relay();
  const [db, controller] = [rig.connect(relay.address), new AbortController()];
  const closed = collect(db.watch("k"));
  const aborted = collect(db.watch("k", { signal: controller.signal }));
  const suspended = db.watch("k", { signal: controller.signal, progress: true });
  await suspended.next();
  await eventually(() => relay.open.size === 3);
  controller.abort();
  await assert.rejects(aborted, { name: "AbortError" });
  await eventually(() => relay.open.size === 1);
  await assert.rejects(suspended.next(), { name: "AbortError" });
  db.close();
  assert.deepEqual(await closed, []);
  await eventually(() => relay.open.size === 0);
});

test("a loop that does not read holds the node back", async (rig) => {
  const relay = await rig.relay();
  const watch = rig.connect(relay.address).watch("k", { progress: true });
  await watch.next();
  for (let i = 0; i < 6; i++) await times(10, () => rig.db.put("k", new Uint8Array(1 << 20)));
  await sleep(500);
  assert.ok(relay.receivedBytes < 40 << 20, `${relay.receivedBytes} bytes`);
  let count = 0;
  for await (const { events } of watch) if ((count += events.length) === 60) break;
});

test("return closes a watch or an observer that is waiting", async (rig) => {
  const relay = await rig.relay();
  const db = rig.connect(relay.address);
  for (const [i, iterator] of [db.watch("k"), db.election("e").observe()].entries()) {
    const next = iterator.next();
    await eventually(() => relay.count("watch") > i);
    await iterator.return();
    assert.ok((await next).done);
    await eventually(() => relay.open.size === 0);
  }
});
