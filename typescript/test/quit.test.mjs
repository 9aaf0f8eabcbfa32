import assert from "node:assert/strict";

import { eventually, gate, keysOf, sleep, test, textOf, times } from "./helpers.mjs";

test("quit waits for every kind of call, and refuses new ones", async (rig) => {
  await times(600, (i) => rig.db.put(`row/${i}`, ""));
  const slowly = (call) => sleep(20).then(call);
  for (const call of [
    (db) => times(300, (i) => (i % 50 ? db.add("n", 1) : db.put("n", "0"))),
    (db) => db.increment("n"),
    (db) => db.get("n"),
    (db) => keysOf(db.scan("row/")),
    (db) => db.deleteRange("n"),
    (db) => db.view((view) => slowly(() => view.get("n"))),
    (db) => db.transact((tx) => slowly(() => tx.put("n", "1"))),
    (db) => db.transactWithVersion(() => slowly()),
    (db) => db.withSession((session) => slowly(() => db.put("s", "", { session }))),
    (db) => db.withLock("lock", () => slowly(() => db.put("n", "1"))),
    (db) => db.election("lead").campaign("", () => slowly(() => db.transact((tx) => tx.get("n")))),
  ]) {
    const db = rig.connect();
    const watch = db.watch("nothing").next();
    await Promise.all([call(db), db[Symbol.asyncDispose]()]);
    assert.ok((await watch).done);
    await assert.rejects(db.get("n"), /closed/);
  }
  await rig.db.withLock("lock", () => {}, { waitMs: 0 });

  const db = rig.connect();
  const calls = [db.put("early", "v"), db.quit(), db.quit()];
  await assert.rejects(db.put("late", "v"), { message: /closed/, maybeApplied: false });
  await assert.rejects(db.transact(assert.fail), /closed/);
  await Promise.all(calls);
  assert.deepEqual([await textOf(rig.db, "early"), await rig.db.get("late")], ["v", undefined]);
});

test("quit ends although a function or a call does not", async (rig) => {
  const impatient = rig.connect(rig.endpoint, { timeoutMs: 100 });
  impatient.view(gate);
  await impatient.quit();

  const relay = await rig.relay();
  relay.freeze();
  const [db, controller] = [rig.connect(relay.address), new AbortController()];
  const calls = Promise.allSettled([db.get("k"), db.quit({ signal: controller.signal })]);
  await eventually(() => relay.count("read") > 0);
  controller.abort();
  const names = (await calls).map((call) => call.reason.name);
  assert.deepEqual(names, ["InvalidArgument", "AbortError"]);
});
