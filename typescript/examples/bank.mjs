// A bank that can run in many processes. One of them is elected to audit the accounts.
//
//   FLOTILLA_API_ENDPOINTS=127.0.0.1:7241 node bank.mjs 8080
//   curl -X POST '127.0.0.1:8080/?from=ada&to=grace&amount=20'

import { createServer } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";

import { Client } from "flotilla-kv";

const endpoints = process.env.FLOTILLA_API_ENDPOINTS ?? "127.0.0.1:7241";
const db = new Client(endpoints, { log: console.warn });
const shutdown = new AbortController();

/** Takes the client, or a transaction to join. */
function credit(db, account, amount) {
  return db.transact(async (tx) => {
    const row = await tx.get(`account/${account}`);
    tx.put(`account/${account}`, String(BigInt(row?.text() ?? 0) + amount));
  });
}

async function audit(tx, leadership) {
  await leadership.check(tx);
  let total = 0n;
  for await (const row of tx.noConflict.scan("account/")) total += BigInt(row.text());
  tx.put("audit", `${leadership.term} ${total}`);
}

async function keepAuditing({ signal }) {
  while (!signal.aborted) {
    try {
      await db.election("auditor").campaign(
        String(process.pid),
        async (leadership) => {
          for (;;) {
            await db.transact((tx) => audit(tx, leadership), { signal: leadership.signal });
            await sleep(100);
          }
        },
        { signal, ttlMs: 5000 },
      );
    } catch (error) {
      if (signal.aborted) return;
      console.warn(`campaigning again: ${error}`);
      await sleep(1000);
    }
  }
}

const server = createServer(async (request, response) => {
  const { from, to, amount } = Object.fromEntries(new URLSearchParams(request.url.split("?")[1]));
  if (request.method !== "POST" || !from || !to || !/^\d+$/.test(amount)) {
    response.writeHead(400).end("POST with from, to and amount\n");
    return;
  }
  try {
    await db.transact(async (tx) => {
      await credit(tx, from, -BigInt(amount));
      await credit(tx, to, BigInt(amount));
    });
    response.end();
  } catch (error) {
    console.error(error);
    response.writeHead(503).end(error.maybeApplied ? "outcome unknown\n" : "not transferred\n");
  }
});

server.listen(Number(process.argv[2] ?? 8080), "127.0.0.1", () => console.log("listening"));
for (const name of ["SIGINT", "SIGTERM"]) process.once(name, () => shutdown.abort());
await keepAuditing(shutdown);
server.close(); // the process exits once the last request has been answered
