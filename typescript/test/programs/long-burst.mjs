// A write waits in a queue for longer than its timeout, while the calls ahead are being answered.

import { performance } from "node:perf_hooks";

const timeoutMs = 3_600_000;
const realNow = performance.now.bind(performance);
let skippedMs = 0;
performance.now = () => realNow() + skippedMs;

const { Client } = await import("flotilla-kv");
const db = new Client(process.argv[2], { timeoutMs });
await db.get("k");
// A large write shares the 64 slots of scans.
const scans = Array.from({ length: 64 }, () => db.scan("").next());
const put = db.put("k", new Uint8Array(13_000));
skippedMs = 2 * timeoutMs;
Promise.allSettled(scans);
console.log(String(await put));
db.close();
