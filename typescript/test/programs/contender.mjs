// Contends for a lock with the other clients, until a file exists; see test/apiclients.

import { appendFileSync, existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

import { Client } from "flotilla-kv";

const [endpoints, log, stop] = process.argv.slice(2);
const db = new Client(endpoints);
while (!existsSync(stop)) {
  await db.withLock(
    "lock",
    async ({ token }) => {
      appendFileSync(log, `enter typescript ${token}\n`);
      await sleep(20);
      appendFileSync(log, `leave typescript ${token}\n`);
    },
    { ttlMs: 30_000 },
  );
}
