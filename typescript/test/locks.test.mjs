import assert from "node:assert/strict";
import { once } from "node:events";

import { Conflict, LockBusy, SessionEnded } from "flotilla-kv";

import { eventually, gate, keysOf, sleep, test, textOf, times } from "./helpers.mjs";

const lost = ({ signal }) => signal.aborted || once(signal, "abort");

test("each call holds the lock alone, and many waiters need few connections", async (rig) => {
  const relay = await rig.relay();
  const clients = [rig.connect(relay.address), rig.connect(relay.address)];
  let [holders, last] = [0, 0n];
  await times(200, (i) =>
    clients[i % 2].withLock("lock", async ({ token }) => {
      assert.ok(++holders === 1 && token > last);
      last = token;
      await sleep(0);
      assert.ok(relay.open.size < 20, `${relay.open.size} connections`);
      holders--;
    }),
  );
  // A holder leaves a slow cleanup to the next one.
  await eventually(async () => {
    if ((await keysOf(rig.db.scan(""))).length === 0) return true;
    await rig.db.withLock("lock", () => {});
  });
});

test("a lock is not reentrant, and a waiter that gives up leaves the queue", async (rig) => {
  const never = () => assert.fail("two holders");
  await rig.db.withLock("lock", async () => {
    for (const db of [rig.db, rig.connect()]) {
      // The waiters must leave the queue by themselves, and not by expiry.
      const wait = (options) => db.withLock("lock", never, { ttlMs: 3_600_000, ...options });
      await assert.rejects(wait({ waitMs: 0 }), LockBusy);
      await assert.rejects(wait({ waitMs: 100 }), LockBusy);
      await assert.rejects(wait({ signal: AbortSignal.timeout(100) }), { name: "TimeoutError" });
    }
    // An aborted call does not wait long for the end of its session.
    await eventually(async () => (await keysOf(rig.db.scan("lock/line/"))).length === 1);
  });
  assert.equal(await rig.db.withLock("lock", () => "free", { waitMs: 0 }), "free");
});

test("an abort asks the holder to stop, but does not release its lock", async (rig) => {
  const controller = new AbortController();
  await rig.db.withLock(
    "lock",
    async (lock) => {
      controller.abort("stop");
      assert.equal(lock.signal.reason, "stop");
      await assert.rejects(
        rig.connect().withLock("lock", () => {}, { waitMs: 1500 }),
        LockBusy,
      );
      await rig.db.transact(lock.check);
    },
    { signal: controller.signal, ttlMs: 3000 },
  );
});

test("a holder that was cut off learns that, and cannot write", async (rig) => {
  const relay = await rig.relay();
  const log = [];
  const db = rig.connect(relay.address, { log: (line) => log.push(line) });
  await db.withLock(
    "lock",
    async (lock) => {
      relay.freeze();
      await rig.db.withLock("lock", () => assert.ok(lock.signal.reason instanceof SessionEnded));
      relay.forgotten = 0;
      relay.cut();
      // Another call of the same client does not wait for this function either.
      await db.withLock("lock", (next) => assert.ok(next.token > lock.token));
      for (const check of [
        (tx) => lock.check(tx),
        (tx) => lock.check(tx).catch(() => {}),
        (tx) => (lock.check(tx), sleep(100)),
        (tx) => void lock.check(tx),
      ]) {
        const write = async (tx) => tx.put("written", String(await check(tx)));
        await assert.rejects(db.transact(write), /is not held|await every call/);
      }
      await assert.rejects(
        db.view((view) => lock.check(view)),
        /would check nothing/,
      );
    },
    { ttlMs: 2000 },
  );
  assert.equal(await db.get("written"), undefined);
  assert.match(log.join("\n"), /no keep-alive was acknowledged/);
});

test("a check conflicts with the deletion of a ticket key that ends with the session", ({ db }) =>
  db.withLock("lock", async (lock) => {
    await db.put("other", "", { session: lock.session });
    const write = db.transact(async (tx) => {
      await lock.check(tx);
      await db.delete("lock/line"); // as the first transaction that ends an oversized session may
      tx.put("written", "");
    });
    await assert.rejects(write, /is not held/);
  }));

test("a waiter learns that its own key or the ticket key was deleted", async (rig) => {
  for (const index of [-1, 0]) {
    await rig.db.withLock("lock", async () => {
      const waiter = rig.connect().withLock("lock", () => assert.fail("two holders"));
      const failed = assert.rejects(waiter, /deleted or overwritten/);
      await eventually(async () => (await keysOf(rig.db.scan("lock/line/"))).length === 2);
      await rig.db.delete((await keysOf(rig.db.scan("lock/"))).at(index));
      await failed;
    });
  }
});

test("a holder whose prefix was deleted gets the cause, and the log gets no key", async (rig) => {
  const log = [];
  const db = rig.connect(rig.endpoint, { log: (line) => log.push(line) });
  await db.withLock("cart/7", async (lock) => {
    await db.deleteRange("cart/7/");
    await lost(lock);
    assert.ok(lock.signal.reason instanceof SessionEnded);
    assert.match(lock.signal.reason.message, /deleted or overwritten.*cart\/7\/line/);
    await db.withLock("cart/7", (next) => assert.ok(next.token > lock.token));
  });
  assert.match(log.join("\n"), /deleted or overwritten/);
  assert.doesNotMatch(log.join("\n"), /cart/);
});

/** Puts the keys of all waiters again, which detaches them from their sessions. */
async function rewrite(db) {
  for await (const row of db.scan("x/line/")) await db.put(row.key, row.value);
}

const isFree = async (db) => (await keysOf(db.scan("x/line/"))).length === 0;

for (const [kind, hold] of Object.entries({
  lock: (db, run, options) => db.withLock("x", run, options),
  election: (db, run, options) => db.election("x").campaign("me", run, options),
})) {
  test(`${kind}: an overwritten key is a loss, and is deleted`, (rig) =>
    hold(rig.db, async (holder) => {
      const waiter = hold(rig.connect(), () => assert.fail("two holders"));
      const failed = assert.rejects(waiter, /deleted or overwritten/);
      await eventually(async () => (await keysOf(rig.db.scan("x/line/"))).length === 2);
      await rig.db.transact(rewrite);
      await assert.rejects(rig.db.transact(holder.check), /deleted or overwritten/);
      await Promise.all([lost(holder), failed]);
      await eventually(() => isFree(rig.db));
    }));

  test(`${kind}: a release deletes a key that was just overwritten`, async ({ db }) => {
    await hold(db, () => rewrite(db));
    await eventually(() => isFree(db));
  });
}

test("a planned switch of clusters gives a key a new version, but is not a loss", async (rig) => {
  const copied = Buffer.from("copied by the standby").toString("base64");
  let cluster = "000000000000000a";
  const proxy = await rig.server(async (path, message, response) => {
    const request = { method: "POST", body: JSON.stringify(message) };
    const answer = await fetch(`http://${rig.endpoint}${path}`, request);
    const body = await answer.text();
    if (body.includes(copied)) cluster = "000000000000000b";
    response.writeHead(answer.status, { "Flotilla-Cluster": cluster }).end(body);
  });
  const db = rig.connect(proxy);
  await db.withLock("x", async (lock) => {
    const [key] = await keysOf(db.scan("x/line/"));
    await rig.db.put(key, Buffer.from(copied, "base64"), { session: lock.session });
    await eventually(() => cluster.endsWith("b"));
    await db.transact(lock.check);
    assert.ok(!lock.signal.aborted);
    await rewrite(rig.db);
    await assert.rejects(db.transact(lock.check), SessionEnded);
  });
});

for (const role of ["holder", "waiter"]) {
  test(`a ${role} leaves a silent node as soon as its keep-alives would`, async (rig) => {
    const [relay, repeated] = [await rig.relay(), gate()];
    const db = rig.connect(relay.address);
    let first;
    const run = async () => {
      relay.onRequest = (data) => {
        if (!data.includes("/v1/read")) return;
        if (first !== undefined) return repeated.resolve(relay.count("keep-alive") - first);
        first = relay.count("keep-alive");
        return repeated;
      };
      assert.ok((await repeated) < 3, "three keep-alives were sent before the read was repeated");
    };
    if (role === "holder") return db.withLock("x", run, { ttlMs: 3000 });
    let waiter;
    await rig.db.withLock("x", async () => {
      waiter = db.withLock("x", () => {}, { ttlMs: 3000 });
      await eventually(() => relay.count("watch") > 0);
      await run();
    });
    await waiter;
  });
}

test("a blocked event loop ends the session before any timer has run", async ({ db }) => {
  await db.withSession(
    (session) => {
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1000);
      assert.ok(session.signal.aborted);
    },
    { ttlMs: 1000 },
  );
});

test("a failed cleanup neither replaces an abort, nor leaves the keys until the TTL", async (rig) => {
  const relay = await rig.relay();
  const [db, controller] = [rig.connect(relay.address), new AbortController()];
  await assert.rejects(
    db.withSession(
      async (session) => {
        await db.put("worker", "", { session });
        relay.freeze();
        controller.abort();
        session.signal.throwIfAborted();
      },
      { signal: controller.signal, ttlMs: 3_600_000 },
    ),
    { name: "AbortError" },
  );
  assert.ok(await rig.db.get("worker"));
  relay.forgotten = relay.connections;
  await eventually(async () => !(await rig.db.get("worker")));
});

test("a session outlives its TTL, and ends with its client", async (rig) => {
  const db = rig.connect();
  await db.withSession(
    async (session) => {
      await db.put("worker", "up", { session });
      await sleep(4000);
      assert.equal(await textOf(db, "worker"), "up");
      db.close();
      await lost(session);
    },
    { ttlMs: 3000 },
  );
});

test("an election has one leader after another, and observers see them", async (rig) => {
  const [first, second] = [rig.db.election("e"), rig.connect().election("e")];
  assert.equal(await first.leader(), undefined);
  const [leaders, resign] = [first.observe(), gate()];
  let next;
  const term = await first.campaign("one", async ({ term }) => {
    next = second.campaign("two", () => resign);
    const { value } = await leaders.next();
    assert.deepEqual([value.term, value.text()], [term, "one"]);
    return term;
  });
  const { value } = await leaders.next();
  assert.ok(value.text() === "two" && value.term > term);
  resign.resolve();
  await next;
  const last = leaders.next();
  rig.db.close();
  assert.ok((await last).done);
});

test("an abort's reason is never taken for an error to retry", async (rig) => {
  const relay = await rig.relay();
  const [controller, reason] = [new AbortController(), new Conflict("of another task")];
  relay.onRequest = (data) => data.includes("/v1/read") && controller.abort(reason);
  const { signal } = controller;
  await assert.rejects(
    rig.connect(relay.address).withLock("lock", () => {}, { signal }),
    reason,
  );
});

test("a generator cannot run after its lock was released", async ({ db }) => {
  await assert.rejects(
    db.withLock("lock", async function* () {}),
    /iterator/,
  );
});
