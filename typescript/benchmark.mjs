// Compares this client on one Flotilla node with the etcd3 package on one etcd member, in turns.
//
//   npm ci && npm run build && npm install --no-save etcd3@1.1.2 && node benchmark.mjs
//
// flotilla-node and etcd must be in PATH. etcd listens on ports 23790 and 23800.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

import { Etcd3 } from "etcd3";
import { Client, startNode } from "flotilla-kv";

const [runs, seconds, keys] = [3, 2, 1000];
const value = Buffer.alloc(256, "v");

async function measure(call, callers, seconds) {
  const [began, cpu] = [performance.now(), process.cpuUsage()];
  let calls = 0;
  await Promise.all(
    Array.from({ length: callers }, async () => {
      while (performance.now() < began + seconds * 1000) await call(`key/${calls++ % keys}`);
    }),
  );
  const { user, system } = process.cpuUsage(cpu);
  return { rate: (calls * 1000) / (performance.now() - began), micros: (user + system) / calls };
}

async function compare(name, callers, calls) {
  const results = calls.map(() => []);
  for (const call of calls) await measure(call, callers, seconds); // for the compiler to warm up
  for (let run = 0; run < runs; run++) {
    for (const [i, call] of calls.entries()) results[i].push(await measure(call, callers, seconds));
  }
  const median = (all, field) => all.map((each) => each[field]).sort((a, b) => a - b)[runs >> 1];
  const cell = (field) =>
    results.map((all) => Math.round(median(all, field)).toLocaleString("en-US")).join(" / ");
  console.log(`| ${name} | ${callers} | ${cell("rate")} | ${cell("micros")} |`);
}

const [directory, url] = [mkdtempSync(join(tmpdir(), "etcd-")), "http://127.0.0.1:23790"];
const member = spawn(
  "etcd",
  [
    `--data-dir=${directory}`,
    `--listen-client-urls=${url}`,
    `--advertise-client-urls=${url}`,
    "--listen-peer-urls=http://127.0.0.1:23800",
  ],
  { stdio: "ignore" },
);
try {
  await once(member, "spawn");
  while (
    !(await fetch(`${url}/health`).then(
      (r) => r.ok,
      () => false,
    ))
  ) {
    if (member.exitCode !== null) throw new Error("etcd has exited: are its ports free?");
    await sleep(100);
  }
  const [db, etcd] = [new Client((await startNode()).endpoint), new Etcd3({ hosts: url })];
  const puts = [(key) => db.put(key, value), (key) => etcd.put(key).value(value).exec()];
  const gets = [(key) => db.get(key), (key) => etcd.get(key).buffer()];
  for (const put of puts)
    await Promise.all(Array.from({ length: keys }, (_, i) => put(`key/${i}`)));
  console.log("| call | callers | calls/s | CPU time per call, µs |\n|---|---|---|---|");
  for (const callers of [1, 256]) {
    await compare("get", callers, gets);
    await compare("put", callers, puts);
  }
  etcd.close();
} finally {
  if (member.kill("SIGKILL")) await once(member, "exit");
  rmSync(directory, { recursive: true });
}
