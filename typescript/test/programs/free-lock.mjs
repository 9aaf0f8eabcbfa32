// Takes a free lock or leadership twice. The clock stands still, so no request becomes overdue.

import { performance } from "node:perf_hooks";

const frozenMs = performance.now();
performance.now = () => frozenMs;

const { Client } = await import("flotilla-kv");
const [kind, endpoint] = process.argv[2].split(" ");
const [db, options] = [new Client(endpoint), { ttlMs: 3_600_000 }];
for (let i = 0; i < 2; i++) {
  if (kind === "lock") await db.withLock(kind, () => {}, options);
  else await db.election(kind).campaign("", () => {}, options);
}
db.close();
