import assert from "node:assert/strict";

import { eventually, gate, seeded, sleep, test, textOf, times } from "./helpers.mjs";

const hourMs = 3_600_000;

const lifetime = (hours) => (hours ? { ttlMs: hours * hourMs } : {});

/** Draws a write, and applies it to the model of a key. Returns the call and its outcome. */
function drawWrite(draw, model, kind) {
  const [n, hours] = [draw(1000), draw(3)];
  if (kind === "add" || kind === "increment") {
    const call = (db, key) =>
      db[kind](key, n, lifetime(hours)).then(kind === "add" ? Boolean : Number);
    if (model.text === "text") return [call, "InvalidArgument"];
    model.text = `${Number(model.text ?? 0) + n}`;
    model.hours ||= hours;
    return [call, kind === "add" || Number(model.text)];
  }
  const exists = draw(2) === 0;
  const [options, holds] = {
    overwrite: [{}, true],
    text: [{}, true],
    keepTtl: [{ keepTtl: true }, true],
    ifExists: [{ ifExists: exists }, exists === (model.text !== undefined)],
    ifValue: [{ ifValue: model.text ?? "none" }, model.text !== undefined],
  }[kind];
  if (kind !== "keepTtl" && draw(4) === 0) {
    if (holds) Object.assign(model, { text: undefined, hours: 0 });
    return [(db, key) => db.delete(key, options).then(Boolean), holds || "ConditionFailed"];
  }
  // A large value is sent by itself, and arrives later.
  const text = kind === "text" ? kind : `${n}`.padStart(draw(16) ? 0 : 20_000, "0");
  if (kind !== "keepTtl") Object.assign(options, lifetime(hours));
  if (holds) Object.assign(model, { text, hours: kind === "keepTtl" ? model.hours : hours });
  return [(db, key) => db.put(key, text, options).then(Boolean), holds || "ConditionFailed"];
}

test("any number of overlapping writes match a sequential model", async ({ db }) => {
  const mixes = [
    ["overwrite", "text", "keepTtl", "ifExists", "ifValue", "add"],
    ["overwrite", "add"],
    ["overwrite", "keepTtl", "add"],
    ["overwrite", "text", "add"],
    ["keepTtl", "add"],
    ["overwrite", "keepTtl", "increment"],
    ["add"],
  ];
  await times(70, async (k) => {
    const [draw, key, model] = [seeded(k * 7919), `k${k}`, { text: undefined, hours: 0 }];
    for (let round = 0; round < 3; round++) {
      const [calls, kinds] = [[], mixes[(k + round) % mixes.length]];
      for (let left = 2 + draw(40), kind; left > 0; left--) {
        // Increments that follow each other get their sums in any order.
        kind = kind === "increment" ? "overwrite" : kinds[draw(kinds.length)];
        const [call, wanted] = drawWrite(draw, model, kind);
        const outcome = call(db, key).catch(({ name }) => name);
        calls.push(outcome.then((got) => assert.equal(got, wanted, key)));
        if (draw(20) === 0) await sleep(1);
      }
      await Promise.all(calls);
      const row = await db.get(key);
      const hours = row?.expires ? Math.round((row.expires - Date.now()) / hourMs) : 0;
      assert.deepEqual({ text: row?.text(), hours }, model, key);
    }
  });
});

/** Returns a client whose commits each wait until the test calls their function in `pending`. */
async function withManualCommits(rig) {
  const pending = [];
  const server = await rig.server((path, message, response) => {
    if (path === "/v1/read") return response.end('{"rows":[],"snapshot":"1"}');
    if (path === "/v1/batch") return response.writeHead(404).end();
    const error = { code: "READ_ONLY", maybe_applied: false };
    pending.push((fails) => response.end(JSON.stringify(fails ? { error } : { version: "2" })));
  });
  const db = rig.connect(server, { timeoutMs: 3_600_000 });
  /** Waits for a step with this many writes, and ends it. */
  const step = async (writes, fails = false, meanwhile = () => {}) => {
    await eventually(() => pending.length >= writes);
    assert.equal(pending.length, writes);
    meanwhile();
    for (const answer of pending.splice(0)) answer(fails);
  };
  return { db, step };
}

test("a backlog of unconditional writes takes a few steps", async (rig) => {
  const { db, step } = await withManualCommits(rig);
  const [put, add] = [() => db.put("k", "1"), () => db.add("k", 1)];
  const keepTtl = () => db.put("k", "1", { keepTtl: true });
  const addWithTtl = (i) => db.add("k", 1, { ttlMs: hourMs + i });
  for (const [writes, steps] of [
    [[add], [20]],
    [[addWithTtl], [1, 19]],
    [[put], [1, 18, 1]],
    [[keepTtl], [1, 18, 1]],
    [
      [put, add],
      [1, 1, 16, 1, 1],
    ],
    [
      [add, keepTtl],
      [1, 18, 1],
    ],
  ]) {
    const calls = times(20, (i) => writes[i % writes.length](i));
    for (const count of steps) await step(count);
    await calls;
  }
});

test("writes that were applied in any order succeed only if they are replaced", async (rig) => {
  const { db, step } = await withManualCommits(rig);
  const puts = (count) => times(count, (i) => db.put("k", `${i}`).then(Boolean, (e) => e.name));
  const unreplaced = puts(4);
  for (const count of [1, 2]) await step(count);
  await step(1, true);
  assert.deepEqual(await unreplaced, [true, "OutcomeUnknown", "OutcomeUnknown", "ReadOnly"]);

  const replaced = puts(4);
  for (const count of [1, 2]) await step(count);
  let later;
  await step(1, true, () => (later = puts(1)));
  await step(1);
  assert.deepEqual([...(await replaced), ...(await later)], [true, true, true, "ReadOnly", true]);
});

test("no write relies on a later one that is aborted in time, or too large", async ({ db }) => {
  const controller = new AbortController();
  const puts = times(20, (i) => db.put("k", `${i}`));
  const failures = Promise.all([
    assert.rejects(db.put("k", "aborted", { signal: controller.signal }), { name: "AbortError" }),
    assert.rejects(db.put("k", new Uint8Array(9 << 20)), { name: "TooLarge" }),
  ]);
  controller.abort();
  await Promise.all([puts, failures]);
  assert.equal(await textOf(db, "k"), "19");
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

test("an aborted write that arrives late does not undo an overwrite", async (rig) => {
  const error = { code: "TOO_LARGE", message: "too large", maybe_applied: false };
  const tooLarge = JSON.stringify({ error });
  // A repetition would undo the write.
  const thenPutInVain = (key, write, left) => [
    key,
    async (db, aborted) => {
      await aborted;
      await write(db);
      await assert.rejects(db.put(key, new Uint8Array(1000)), /too large/);
      assert.equal(await textOf(rig.db, key), left);
    },
    "10",
  ];
  for (const [key, later, wanted] of [
    ["put", (db) => db.put("put", "2"), "2"],
    ["delete", (db) => db.delete("delete"), undefined],
    thenPutInVain("add", (db) => db.increment("add"), "1"),
    thenPutInVain("tx", (db) => db.transact((tx) => tx.put("tx", "1")), "1"),
    thenPutInVain("range", (db) => db.deleteRange("range"), undefined),
  ]) {
    const delayed = gate();
    const proxy = await rig.server(async (path, message, response) => {
      const request = { method: "POST", body: JSON.stringify(message) };
      const forward = async () => (await fetch(`http://${rig.endpoint}${path}`, request)).text();
      if (message.writes && !delayed.forward) delayed.resolve((delayed.forward = forward));
      else if (request.body.length > 1000) response.writeHead(413).end(tooLarge);
      else response.end(await forward());
    });
    const [db, controller] = [rig.connect(proxy, { timeoutMs: 3_600_000 }), new AbortController()];
    const aborted = assert.rejects(db.put(key, "10", { signal: controller.signal }));
    await delayed;
    controller.abort();
    await Promise.all([aborted, later(db, aborted)]);
    await delayed.forward();
    assert.equal(await textOf(rig.db, key), wanted);
  }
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
