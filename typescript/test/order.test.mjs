import assert from "node:assert/strict";

import { eventually, gate, seeded, sleep, test, textOf, times } from "./helpers.mjs";

const hourMs = 3_600_000;

/** Draws a write, and applies it to the model of a key. Returns the call and whether it succeeds. */
function drawWrite(draw, model, kind) {
  const [n, hours] = [draw(1000), draw(3)];
  const lifetime = (hours) => (hours ? { ttlMs: hours * hourMs } : {});
  if (kind.startsWith("add")) {
    const hours = Number(kind.at(-1));
    model.text = `${Number(model.text ?? 0) + n}`;
    model.hours ||= hours;
    return [(db, key) => db.add(key, n, lifetime(hours)), true];
  }
  const exists = draw(2) === 0;
  const [options, holds] = {
    overwrite: [{}, true],
    keepTtl: [{ keepTtl: true }, true],
    ifExists: [{ ifExists: exists }, exists === (model.text !== undefined)],
    ifValue: [{ ifValue: model.text ?? "none" }, model.text !== undefined],
  }[kind];
  if (kind !== "keepTtl" && draw(4) === 0) {
    if (holds) Object.assign(model, { text: undefined, hours: 0 });
    return [(db, key) => db.delete(key, options), holds];
  }
  // A large value is sent by itself, and arrives later.
  const text = `${n}`.padStart(draw(4) ? 0 : 20_000, "0");
  if (kind !== "keepTtl") Object.assign(options, lifetime(hours));
  if (holds) Object.assign(model, { text, hours: kind === "keepTtl" ? model.hours : hours });
  return [(db, key) => db.put(key, text, options), holds];
}

test("up to five steps of overlapping writes match a sequential model", async ({ db }) => {
  const conditions = ["ifExists", "ifValue"];
  const additions = ["add 0", "add 1", "add 2"];
  const mixes = [["overwrite", "keepTtl", ...conditions, ...additions], conditions, additions];
  await times(60, async (k) => {
    const [draw, key, model] = [seeded(k * 7919), `k${k}`, { text: undefined, hours: 0 }];
    for (let round = 0; round < 3; round++) {
      const [calls, kinds] = [[], mixes[(k + round) % mixes.length]];
      for (let steps = 5; steps > 0; steps--) {
        const kind = kinds[draw(kinds.length)];
        const isRun = draw(2) && (kind.startsWith("add") || (kind === "overwrite" && steps > 1));
        if (isRun && kind === "overwrite") steps--;
        for (let left = isRun ? 2 + draw(8) : 1; left > 0; left--) {
          const [call, holds] = drawWrite(draw, model, kind);
          const outcome = call(db, key).then(Boolean, ({ name }) => name);
          calls.push(outcome.then((got) => assert.equal(got, holds || "ConditionFailed", key)));
        }
        if (draw(10) === 0) await sleep(1);
      }
      await Promise.all(calls);
      const row = await db.get(key);
      const hours = row?.expires ? Math.round((row.expires - Date.now()) / hourMs) : 0;
      assert.deepEqual({ text: row?.text(), hours }, model, key);
    }
  });
});

/** Connects through a relay that holds the responses to writes until `held` is resolved. */
async function holdWrites(rig) {
  const relay = await rig.relay();
  const [db, held] = [rig.connect(relay.address), gate()];
  await db.put("k", "0");
  relay.sent = "";
  relay.onResponse = (data) => /{"version"|CONDITION_FAILED/.test(data) && held;
  return { db, held, sent: () => new Set(relay.sent.match(/"request_id":"[^"]+"/g)).size };
}

test("the writers of a hot key do not take turns, whatever they write", async (rig) => {
  const writes = [
    (db) => db.put("k", "1"),
    (db) => db.add("k", 1),
    (db) => db.add("k", 1, { ttlMs: hourMs }),
    (db) => db.put("k", "1", { keepTtl: true }),
    (db) => db.put("k", "1", { ifExists: true }),
  ];
  for (const [i, first] of writes.entries()) {
    for (const second of writes.slice(i)) {
      const { db, held, sent } = await holdWrites(rig);
      const versions = times(16, (n) => (n % 2 ? second : first)(db));
      await eventually(() => sent() >= (second === writes[0] ? 15 : 16)); // the last put waits
      held.resolve();
      assert.equal(new Set(await versions).size, 16);
    }
  }
});

test("a sixth step makes a key hot, until it is idle", async (rig) => {
  const { db, held, sent } = await holdWrites(rig);
  const write = () => db.put("k", "0", { ifValue: "0" });
  const calls = [times(5, write)];
  await eventually(() => sent() > 0);
  await db.get("other");
  assert.equal(sent(), 1);
  for (const wanted of [6, 7]) {
    calls.push(write());
    await eventually(() => sent() === wanted);
  }
  held.resolve();
  await Promise.all(calls);
  await times(5, (i) => db.put("k", `${i + 1}`, { ifValue: `${i}` }));
});

test("a write that waits for an earlier one can be aborted, and is then not sent", async (rig) => {
  const relay = await rig.relay();
  const [db, held, controller] = [rig.connect(relay.address), gate(), new AbortController()];
  relay.onRequest = () => held;
  const first = db.put("k", "1");
  const aborted = db.add("k", 10, { signal: controller.signal });
  const last = db.add("k", 100);
  controller.abort();
  await assert.rejects(aborted, { name: "AbortError" });
  held.resolve();
  await Promise.all([first, last]);
  assert.equal(await textOf(db, "k"), "101");
});

test("in an outage, the writes of a key share one timeout", async (rig) => {
  const relay = await rig.relay();
  relay.freeze();
  const db = rig.connect(relay.address, { timeoutMs: 300 });
  const writes = times(5, (i) => (i % 2 ? db.put("k", "1") : db.add("k", 1)).catch((e) => e));
  const errors = await writes;
  for (const { name } of errors) assert.equal(name, "Unavailable");
  for (const { message } of errors.slice(1)) assert.match(message, /not sent.*no answer/);
});
