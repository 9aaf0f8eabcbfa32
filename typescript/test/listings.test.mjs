import assert from "node:assert/strict";

import { collect, keysOf, seeded, test } from "./helpers.mjs";

const bytes = (text) => Buffer.from(text, "latin1");

function listed(keys, prefix, { start, end, delimiter, reverse }) {
  const rows = new Map();
  for (const key of keys) {
    if (!key.startsWith(prefix) || key < start || key >= end) continue;
    const [name, ...rest] = key.slice(prefix.length).split(delimiter);
    rows.set(prefix + name + (rest.length > 0 ? delimiter : ""), rest.length > 0);
  }
  return [...rows].sort(([a], [b]) => (a < b === reverse ? 1 : -1));
}

async function inPages(reader, prefix, { start, end, delimiter, reverse }, limit) {
  const options = { start: bytes(start), delimiter: bytes(delimiter), reverse, limit };
  if (end) options.end = bytes(end);
  const rows = [];
  while (rows.length < 100) {
    const page = await collect(reader.scan(bytes(prefix), { ...options, after: rows.at(-1)?.key }));
    if (page.length === 0) break;
    rows.push(...page);
  }
  return rows.map((row) => [Buffer.from(row.key).toString("latin1"), row.isPrefix ?? false]);
}

test("listings match a model", async ({ db }) => {
  const [draw, keys] = [seeded(1), new Set()];
  const word = (longest) =>
    Array.from({ length: 1 + draw(longest) }, () => "/a\xff"[draw(3)]).join("");
  const compare = async (reader) => {
    const prefix = draw(2) ? "" : word(1);
    const options = {
      delimiter: word(2),
      reverse: draw(2) === 0,
      start: draw(2) ? "" : prefix + word(2),
      end: draw(3) ? undefined : prefix + word(3),
    };
    const got = await inPages(reader, prefix, options, [undefined, 1, 3][draw(3)]);
    assert.deepEqual(got, listed(keys, prefix, options), JSON.stringify([prefix, options]));
  };
  for (let round = 0; round < 40; round++) {
    await db.transact(async (tx) => {
      for (const key of keys) if (draw(2) && keys.delete(key)) tx.delete(bytes(key));
      for (const key of Array.from({ length: 12 * draw(2) }, () => word(4))) {
        tx.put(bytes(key), "");
        keys.add(key);
      }
      await compare(tx);
      await compare(tx);
    });
    await compare(db);
  }
});

test("a listing fetches only its rows", async (rig) => {
  await rig.db.transact((tx) => {
    for (let i = 0; i < 3000; i++) tx.put(`d/${i % 3}/${i}`, "value");
  });
  const relay = await rig.relay();
  const db = rig.connect(relay.address);
  assert.deepEqual(await keysOf(db.scan("d/", { delimiter: "/" })), ["d/0/", "d/1/", "d/2/"]);
  assert.equal(relay.count("read"), 1);
  assert.ok(relay.receivedBytes < 2000);
  assert.throws(() => db.scan("d/", { delimiter: 47 }), { name: "InvalidArgument" });
});

test("a listed prefix that vanishes is a conflict", async ({ db }) => {
  for (const reverse of [false, true]) {
    const seen = [];
    await db.put("d/1/key", "");
    await db.transact(async (tx) => {
      seen.push(await keysOf(tx.scan("d/", { delimiter: "/", limit: 1, reverse })));
      if (seen.length === 1) await db.delete("d/1/key");
      tx.put("note", "");
    });
    assert.deepEqual(seen, [["d/1/"], []]);
  }
});
