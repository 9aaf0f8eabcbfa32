import assert from "node:assert/strict";

import { Unavailable } from "flotilla-kv";

import { eventually, gate, sleep, test, textOf, times } from "./helpers.mjs";

test("a lone call is sent by itself, and concurrent ones share a request", async (rig) => {
  const relay = await rig.relay();
  const db = rig.connect(relay.address);
  await db.put("k", "v");
  assert.equal(relay.count("batch"), 0);
  await times(257, (i) => db.get(`k${i}`));
  assert.equal(relay.count("batch"), 1);
});

test("each call of a batch has its own result", async ({ db }) => {
  await db.put("large", new Uint8Array(1 << 20));
  const controller = new AbortController();
  const calls = [
    db.get("first"),
    db.put("large", "", { ifExists: false }),
    db.add("large", 1),
    db.get("large").then((row) => row.value.length),
    db.put("aborted", "", { signal: controller.signal }),
    db.put("good", "v").then(() => "stored"),
  ];
  controller.abort();
  const results = (await Promise.allSettled(calls)).map((call) => call.reason?.name ?? call.value);
  assert.deepEqual(results, [
    undefined,
    "ConditionFailed",
    "InvalidArgument",
    1 << 20,
    "AbortError",
    "stored",
  ]);
  assert.equal(await db.get("aborted"), undefined);
});

test("a burst is served with few connections", async (rig) => {
  const relay = await rig.relay();
  const db = rig.connect(relay.address);
  await times(20_000, (i) => db.add(`n${i % 100}`, 1));
  assert.equal(await textOf(db, "n7"), "200");
  assert.ok(relay.connections < 200, `${relay.connections} connections`);
});

const row = (key) => ({ key, value: key, version: "1", expires_ms: "0" });
const page = ({ keys = [] }) => ({ rows: keys.map(row), snapshot: "1", cursor: "" });

test("calls fall back if a node or a proxy lacks the route", async (rig) => {
  const old = JSON.stringify({ error: { code: "INVALID_ARGUMENT", maybe_applied: false } });
  for (const [status, body] of [
    [400, old],
    [404, ""],
    [403, ""],
  ]) {
    let batches = 0;
    const db = rig.connect(
      await rig.server((path, message, response) => {
        if (path === "/v1/read") return response.end(JSON.stringify(page(message)));
        batches++;
        response.writeHead(status).end(body);
      }),
    );
    for (let i = 0; i < 3; i++)
      await times(20, async (k) => assert.equal(await textOf(db, `${k}`), `${k}`));
    assert.equal(batches, 1);
  }
});

test("calls to a lost range stall no others, and take a bounded number of connections", async (rig) => {
  const isLost = ({ writes }) => writes?.[0].key === btoa("lost");
  const answer = (call) => (call.read ? { read: page(call.read) } : { commit: { version: "1" } });
  let [open, most] = [0, 0];
  const db = rig.connect(
    await rig.server((path, message, response) => {
      most = Math.max(most, ++open);
      response.on("close", () => open--);
      if (path !== "/v1/batch") {
        const body = path === "/v1/read" ? page(message) : { version: "1" };
        return isLost(message) || response.end(JSON.stringify(body));
      }
      const calls = message.calls.map((call, index) => ({
        index,
        ...answer(call),
        lost: isLost(call.commit ?? {}),
      }));
      response.write(`${JSON.stringify({ results: calls.filter((call) => !call.lost) })}\n`);
      if (!calls.some((call) => call.lost)) response.end();
    }),
    { timeoutMs: 3_600_000 },
  );
  const controller = new AbortController();
  const stuck = [];
  for (let i = 0; i < 500; i++) {
    for (let k = 0; k < 10; k++)
      stuck.push(db.put("lost", "", { signal: controller.signal }).catch(() => {}));
    await db.put("healthy", "");
  }
  await sleep(100);
  assert.ok(most < 250, `${most} connections`);
  controller.abort();
  await Promise.all(stuck);
  await eventually(() => open === 0);
});

test("a write that leaves a batch on its way does not deny that it may be applied", async (rig) => {
  const relay = await rig.relay();
  const db = rig.connect(relay.address);
  // The abort comes before, during and after the upload, which takes several turns.
  for (const turns of [0, 1, 2, 3, 4, 5, Infinity]) {
    const [key, controller, aborted] = [`aborted${turns}`, new AbortController(), gate()];
    await db.put("first", ""); // so that the others need no timestamp
    relay.onResponse = (data) => data.includes('"version"') && aborted;
    // They come first, because a lone call is not batched.
    const others = times(16, (i) => db.put(`other${i}`, new Uint8Array(10_000)));
    const write = db.put(key, "", { signal: controller.signal }).catch((error) => error);
    if (turns === Infinity) await eventually(() => rig.db.get(key));
    else for (let i = 0; i < turns; i++) await new Promise(setImmediate);
    controller.abort(new Unavailable("the lock was lost"));
    aborted.resolve();
    const [result] = await Promise.all([write, others]);
    if (await rig.db.get(key)) assert.ok(result.maybeApplied, `${result} after ${turns} turns`);
  }
});
