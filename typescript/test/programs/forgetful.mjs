import { Client, startNode } from "flotilla-kv";

process.env.TMPDIR = process.argv[2];
const db = new Client((await startNode()).endpoint);
await Promise.all(Array.from({ length: 1000 }, (_, i) => db.put(`k${i}`, "")));
await db.scan("k").next();
await db.watch("k", { progress: true }).next();
await db.withLock("lock", (lock) => db.transact(lock.check), { ttlMs: 3_600_000 });
console.log("done");
