// Aborts every kind of call at random times.

import assert from "node:assert/strict";
import { subscribe } from "node:diagnostics_channel";

import { Client } from "flotilla-kv";

import { collect, eventually, lockKeys, seeded, sleep, textOf, times } from "../helpers.mjs";

const sockets = [];
subscribe("net.client.socket", ({ socket }) => sockets.push(socket));
const [db, draw] = [new Client(process.argv[2]), seeded(1)];
const counts = { aborted: 0, added: 0, maybeAdded: 0 };

/** Runs a call with a signal that aborts at once, in a microtask, after some milliseconds, or never. */
async function abortable(call, maxMs = 20, spared = draw(3) === 0) {
  const controller = new AbortController();
  const abort = () => spared || controller.abort();
  [abort, () => queueMicrotask(abort), () => setImmediate(abort)][draw(12)]?.();
  const timer = setTimeout(abort, draw(maxMs));
  try {
    await call({ signal: controller.signal });
    return true;
  } catch (error) {
    if (error !== controller.signal.reason) throw error;
    counts.aborted++;
    return false;
  } finally {
    clearTimeout(timer);
  }
}

let [holders, token] = [0, 0n];
const calls = [
  async (options) => {
    const key = `name/${draw(300)}`;
    assert.equal((await db.get(key, options)).text(), key);
  },
  async (options) => assert.equal((await collect(db.scan("name/", options))).length, 300),
  async (options) => {
    counts.maybeAdded++;
    await db.add("counter", 1, options);
    counts.added++;
  },
  (options) =>
    db.transact(async (tx) => {
      const [from, to] = [`account/${draw(8)}`, `account/${draw(8)}`];
      tx.put(from, String(Number((await textOf(tx, from)) ?? 0) - 1));
      tx.put(to, String(Number((await textOf(tx, to)) ?? 0) + 1));
    }, options),
  (options) => db.withSession((session) => db.put("worker", "", { session, ...options }), options),
  (options) =>
    db.withLock(`lock/${draw(2) || "shared"}`, () => {}, { ttlMs: 3_600_000, ...options }),
];

async function contend(client) {
  await abortable(
    (options) =>
      client.withLock(
        "lock",
        async (lock) => {
          assert.ok(++holders === 1 && lock.token > token);
          token = lock.token;
          await sleep(1);
          holders--;
        },
        { ttlMs: 3_600_000, ...options },
      ),
    200,
  );
}

/** Follows the counter through watches that keep being aborted. */
async function follow(start) {
  for (let [value, done] = [0, false]; ;) {
    await abortable(
      async (options) => {
        for await (const batch of db.watch("counter", { ...start, ...options })) {
          for (const event of batch.events) {
            if (event.keyText() === "counter") assert.equal(Number(event.text()), ++value);
            else done = true;
          }
          start = { after: batch.position };
          if (done) return;
        }
      },
      200,
      false,
    );
    if (done) return value;
  }
}

await times(300, (i) => db.put(`name/${i}`, `name/${i}`));
const followed = follow({ afterVersion: await db.put("begin", "") });
const clients = [db, new Client(process.argv[2])];
await times(20, async (i) => {
  while (counts.aborted < 4000)
    await (i < 4 ? contend(clients[i % 2]) : abortable(calls[draw(calls.length)]));
});
await db.put("counter-end", "");

const value = await followed;
assert.ok(counts.added > 0 && counts.added <= value && value <= counts.maybeAdded);
const accounts = await collect(db.scan("account/"));
assert.equal(
  accounts.reduce((sum, row) => sum + Number(row.text()), 0),
  0,
);
await eventually(async () => !(await db.get("worker")));
for (const name of ["lock", "lock/1", "lock/shared"]) {
  await eventually(async () => (await lockKeys(db, name, "/")).length === 0);
}
await db.withLock("lock", () => {}, { waitMs: 0 });
// Only idle connections remain, and closing the clients closes those.
for (const client of clients) client.close();
assert.ok(sockets.length > 0);
await eventually(() => sockets.every((socket) => socket.destroyed));
