// Arguments from lookups that have found nothing.

import assert from "node:assert/strict";
import process from "node:process";

import { Client } from "flotilla-kv";

import { keysOf, test, times } from "./helpers.mjs";

const nothing = [undefined, null];
const empty = [...nothing, "", new Uint8Array()];
const zero = [...empty, 0, 0n, NaN];

test("a missing, empty or zero option is refused, and changes nothing", async (rig) => {
  const { db } = rig;
  const version = await db.put("log/1", "1");
  const put = (db, options) => db.put("log/1", "2", options);
  const remove = (db, options) => db.delete("log/1", options);
  const scan = (db, options) => db.scan("log/", options);
  const watch = (_, options) => db.watch("log/", options);
  const outside = (call) => (_, options) => call(db, options);
  const cases = [
    ["start", zero, (db, options) => db.deleteRange("log/", options), { toEnd: true }],
    ["end", zero, (db, options) => db.deleteRange("log/", options), { fromStart: true }],
    ["start", nothing, scan],
    ["end", zero, scan],
    ["start", nothing, watch],
    ["end", zero, watch],
    ["after", zero, watch],
    ["afterVersion", zero, watch],
    ["session", [...zero, { id: 0n }, { id: undefined }], put],
    ["session", zero, remove],
    ["ttlMs", zero, put],
    ["keepTtl", zero, put],
    ["ttlMs", zero, (db, options) => db.add("log/1", 1, options)],
    ["ttlMs", zero, (_, options) => db.increment("log/1", 1, options)],
    ["snapshot", zero, (_, options) => db.get("log/1", options)],
    ["snapshot", zero, (_, options) => db.getMany(["log/1"], options)],
    ["snapshot", zero, (_, options) => db.view(() => {}, options)],
    ["snapshot", zero, outside(scan)],
    ...[put, remove].flatMap((call) => [
      ["ifExists", zero, outside(call)],
      ["ifVersion", [...empty, 0], outside(call)],
      ["ifValue", nothing, outside(call)],
    ]),
  ];
  for (const [name, values, call, others] of cases) {
    const refusal = { name: "InvalidArgument", message: new RegExp(`^${name} is .*omit ${name}`) };
    for (const value of values) {
      const own = { ...others, [name]: value };
      for (const options of [own, Object.create(own)]) {
        await assert.rejects(async () => call(db, options), refusal, `${call} ${value}`);
        await assert.rejects(
          db.transact((tx) => call(tx, options)),
          refusal,
          `${call} ${value}`,
        );
      }
    }
  }
  await assert.rejects(put(db, { ttl: undefined }), /no option "ttl"/);
  await assert.rejects(db.increment("log/1", undefined), /the delta/);
  assert.throws(() => rig.connect(rig.endpoint, { strictUndefined: true }), /remove it/);
  assert.equal((await db.get("log/1")).version, version);
});

test("an option with a harmless default may be undefined", async (rig) => {
  const db = rig.connect(rig.endpoint, { token: undefined, timeoutMs: undefined });
  await db.put("k", "v", { signal: undefined });
  const options = { after: undefined, limit: undefined, reverse: undefined, start: "" };
  assert.deepEqual(await keysOf(db.scan("", options)), ["k"]);
});

test("a failed lookup selects no other cluster or user", async (rig) => {
  for (const endpoints of nothing) assert.throws(() => new Client(endpoints), /the endpoints are/);
  process.env.FLOTILLA_TOKEN = "of-another-user";
  rig.cleanups.push(() => delete process.env.FLOTILLA_TOKEN);
  for (const name of ["token", "cert"]) {
    const message = new RegExp(`^${name} is undefined.*FLOTILLA_TOKEN`);
    assert.throws(() => rig.connect(rig.endpoint, { [name]: undefined }), { message });
  }
  rig.connect(rig.endpoint, { token: "own", cert: undefined });
  new Client().close();
  process.env.FLOTILLA_API_ENDPOINTS = "";
  rig.cleanups.push(() => delete process.env.FLOTILLA_API_ENDPOINTS);
  assert.throws(() => new Client(), /no endpoints/);
});

test("a deletion takes a prefix alone, or two sides", async ({ db }) => {
  const keys = ["\0", "a", "log/1", "log/2", "z"];
  for (const remove of [
    (...args) => db.deleteRange(...args),
    (...args) => db.transact((tx) => tx.deleteRange(...args)),
  ]) {
    await times(keys.length, (i) => db.put(keys[i], ""));
    for (const [prefix, options, message] of [
      ["log/", undefined, /options are undefined/],
      ["log/", { end: "log/2" }, /fromStart/],
      ["log/", { start: "log/2" }, /toEnd/],
      ["log/", { start: "log/2", toEnd: undefined }, /toEnd/],
      ["log/", { toEnd: true }, /fromStart/],
      ["log/", { start: "log/1", fromStart: true, end: "log/2", toEnd: true }, /each once/],
      ["log/", { start: "2", toEnd: true }, /outside the prefix/],
      ["log/", { fromStart: true, end: "z" }, /outside the prefix/],
      ["", { start: "log/" }, /toEnd/],
      ["", { fromStart: true, toEnd: true }, /allKeys/],
    ]) {
      await assert.rejects(remove(prefix, options), { name: "InvalidArgument", message });
    }
    assert.deepEqual(await keysOf(db.scan("")), keys);
    for (const [prefix, options, left] of [
      ["log/", { fromStart: true, end: "log/2" }, ["\0", "a", "log/2", "z"]],
      ["log/", { start: "log/2", toEnd: true }, ["\0", "a", "log/1", "z"]],
      ["", { start: "a", end: "z" }, ["\0", "z"]],
      ["", { fromStart: true, end: "z" }, ["z"]],
      ["", { start: "log/2", toEnd: true }, ["\0", "a", "log/1"]],
    ]) {
      await times(keys.length, (i) => db.put(keys[i], ""));
      await remove(prefix, options);
      assert.deepEqual(await keysOf(db.scan("")), left);
    }
    await db.put(new Uint8Array([255, 255, 1]), "");
    assert.equal(await remove(new Uint8Array([255])), 1);
  }
});

test("every write to an ended transaction fails", async ({ db }) => {
  const ended = [await db.transact((tx) => tx)];
  await db.transact((tx) => Promise.reject(ended.push(tx))).catch(() => {});
  await db.transact(async (tx) => {
    ended.push(await tx.transact((inner) => inner));
    for (const each of ended) {
      for (const write of [
        () => each.put("k", ""),
        () => each.delete("k"),
        () => each.add("k", 1),
        () => each.deleteRange("k"),
        () => each.transact((inner) => inner.put("k", "")),
      ]) {
        await assert.rejects(async () => write(), /has ended/);
      }
    }
  });
  assert.equal(await db.get("k"), undefined);
});
