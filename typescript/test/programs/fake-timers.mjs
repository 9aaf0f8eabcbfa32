// Uses a client under timers that never fire, as those of a test framework.

import assert from "node:assert/strict";
import { createRequire } from "node:module";

const [when, endpoint] = process.argv[2].split(" ");
const require = createRequire(import.meta.url);
const timers = require("node:timers");

function installFakes() {
  const fake = () => ({ unref() {} });
  const restores = [
    ...["setTimeout", "setImmediate", "clearTimeout"].flatMap((name) => [
      [globalThis, name, fake],
      [timers, name, fake],
    ]),
    [globalThis, "queueMicrotask", fake],
    [globalThis, "performance", { now: () => 0 }],
  ].map(([object, name, value]) => {
    const real = Object.getOwnPropertyDescriptor(object, name);
    Object.defineProperty(object, name, { value, configurable: true });
    return () => Object.defineProperty(object, name, real);
  });
  return () => restores.forEach((restore) => restore());
}

let restore = when === "before" && installFakes();
const { Client, Unavailable } = require("flotilla-kv");
restore ||= installFakes();

const db = new Client(endpoint);
const burst = () => Promise.all(["a", "b", "c"].map((key) => db.get(key)));
await burst();
for (let i = 0; i < 70; i++) await db.scan("a").next(); // more than their lane holds
await db.put("large", new Uint8Array(1 << 20));
await db.withLock("lock", burst);
await assert.rejects(new Client("127.0.0.1:1", { timeoutMs: 50 }).get("k"), Unavailable);
await new Client(endpoint).quit();
const last = burst();
restore();
await burst();
await last;
console.log("done");
