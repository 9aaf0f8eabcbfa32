// The requests that calls wait for.

import assert from "node:assert/strict";

import { gate, lockKeys, runProgram, sleep, test, times } from "./helpers.mjs";

/** Returns an endpoint, and a function that returns the paths of the requests to it. */
async function recorded(rig) {
  const relay = await rig.relay();
  // Within a millisecond, a lock's ticket needs a further read.
  relay.onRequest = () => sleep(3);
  const paths = () => [...relay.sent.matchAll(/POST \/v1\/([a-z-]+)/g)].map((match) => match[1]);
  return [relay.address, paths];
}

const options = { ttlMs: 3_600_000 };
for (const [kind, left] of Object.entries({ lock: [], election: ["election/line"] })) {
  test(`a free ${kind} takes four requests`, async (rig) => {
    const [endpoint, paths] = await recorded(rig);
    await runProgram("free-lock.mjs", `${kind} ${endpoint}`);
    const each = ["create-session", "read", "commit", "end-session"];
    assert.deepEqual(paths(), [...each, ...each]);
    assert.deepEqual(await lockKeys(rig.db, kind), left);
  });
}

test("the first reads of a transaction overlap", async (rig) => {
  const [endpoint, paths] = await recorded(rig);
  await rig.connect(endpoint).view((view) => times(100, (i) => view.get(`key/${i}`)));
  const sent = paths();
  assert.ok(sent.length <= 4, `only concurrent reads share a batch: ${sent}`);
});

/**
 * Returns a client whose sessions are 200 ms away, and whose node does not answer `ignored`. The
 * promise has the time from `previous` to `next` around that. A slow machine only makes it longer.
 */
async function distant(rig, previous, ignored, next) {
  const [relay, retried] = [await rig.relay(), gate()];
  let [previousAt, isIgnoring] = [0, false];
  relay.onRequest = async (data) => {
    const [, path] = /POST \/v1\/([a-z-]+)/.exec(data) ?? [];
    if (path === "create-session" || path === "keep-alive") await sleep(200);
    if (path === next && isIgnoring) retried.resolve(performance.now() - previousAt);
    if (path === previous) previousAt = performance.now();
    if (path !== ignored) return;
    isIgnoring = true;
    await retried;
  };
  return [rig.connect(relay.address), retried];
}

test("a distant waiter gives its watch the time to open", async (rig) => {
  const [db, retried] = await distant(rig, "read", "watch", "read");
  let waiter;
  await rig.db.withLock("name", async () => {
    waiter = db.withLock("name", () => {}, options);
    assert.ok((await retried) > 3500, "3 s of waiting, and three round trips");
  });
  await waiter;
});

test("the end of a distant session is not overdue before its round trips", async (rig) => {
  const [db, retried] = await distant(rig, "create-session", "end-session", "end-session");
  await db.withSession(() => {}, options);
  assert.ok((await retried) > 1500, "eight round trips");
});
