import assert from "node:assert/strict";

import { sleep, test, times } from "./helpers.mjs";

/** Returns a watch that waits in `next`, and whose stream then loses all its messages. */
async function deafWatch(rig) {
  const relay = await rig.relay();
  const watch = rig.connect(relay.address).watch("k", { progress: true });
  await watch.next();
  relay.forgotten = relay.connections;
  return { relay, watch, next: watch.next() };
}

test("a watch reaches a version without its stream", async (rig) => {
  const { relay, watch, next } = await deafWatch(rig);
  const version = await rig.db.put("other", "");
  assert.equal(await watch.requestProgress({ version }), version);
  const { value: batch } = await next;
  assert.deepEqual(batch.events, []);
  assert.ok(batch.version >= version);
  await watch.requestProgress({ version });
  assert.deepEqual([relay.count("watch"), relay.count("progress")], [1, 1]);
  await times(100, () => watch.requestProgress());
  assert.equal(relay.count("progress"), 3); // the first was sent before the others had asked
});

test("progress never passes a change", async (rig) => {
  const { relay, watch, next } = await deafWatch(rig);
  const written = await rig.db.put("k", "v");
  const first = await watch.requestProgress();
  await rig.db.put("other", "");
  const present = await watch.requestProgress();
  assert.ok(present > first && first >= written);
  const signal = AbortSignal.timeout(10);
  await assert.rejects(watch.waitForProgress({ version: written, signal }), {
    name: "TimeoutError",
  });
  relay.cut();
  let { value: batch } = await next;
  assert.equal(batch.events[0].text(), "v");
  while (batch.version < present) batch = (await watch.next()).value;
  await assert.rejects(watch.requestProgress({ version: 1n << 62n }), /future/);
  await assert.rejects(watch.requestProgress({ version: undefined }), { name: "InvalidArgument" });
  const waiting = watch.waitForProgress({ version: present }); // the loop has not come back
  await Promise.all([assert.rejects(waiting, /has ended/), watch.return()]);
});

test("a cache is current after a wait", async ({ db }) => {
  const [cache, watch] = [new Map(), db.watch("k")];
  const started = watch.waitForProgress();
  const following = (async () => {
    for await (const { events } of watch) {
      await sleep(2); // a wait must outlast the loop's body
      for (const event of events) cache.set(event.keyText(), event.text());
    }
  })();
  await started;
  await times(4, async (n) => {
    for (let i = 0; i < 10; i++) {
      await db.put(`k${n}`, `${i}`);
      await watch.waitForProgress(i % 2 ? { version: await db.put("other", "") } : {});
      assert.equal(cache.get(`k${n}`), `${i}`);
    }
  });
  await Promise.all([following, watch.return()]);
});
