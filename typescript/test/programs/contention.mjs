import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";

import { Client } from "flotilla-kv";

const db = new Client(process.argv[2]);
const increment = (key) =>
  db.transact(async (tx) => tx.put(key, String(Number((await tx.get(key))?.text() ?? 0) + 1)));

await db.withLock(
  "lock",
  async (lock) => {
    let done = 0;
    const hot = Array.from({ length: 2000 }, () => increment("hot").then(() => done++));
    while (done < 100) await sleep(5); // they do not commit in the order of their start
    await Promise.all(Array.from({ length: 10 }, () => increment("other")));
    assert.ok(done < 1500, "another key has waited behind the backlog");
    await Promise.all(hot);
    lock.signal.throwIfAborted();
    await db.transact(lock.check);
  },
  { ttlMs: 5000 },
);
assert.equal((await db.get("hot")).text(), "2000");
