import assert from "node:assert/strict";
import { once } from "node:events";

import { Conflict, LockBusy, SessionEnded } from "flotilla-kv";

import { eventually, gate, keysOf, lockKeys, sleep, test, textOf, times } from "./helpers.mjs";

const lost = ({ signal }) => signal.aborted || once(signal, "abort");
const waiters = (db, name) => lockKeys(db, name, "/");
const wasLost = { name: "SessionEnded", message: /was lost|is not held/ };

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
    if ((await lockKeys(rig.db, "lock")).length === 0) return true;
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
    await eventually(async () => (await waiters(rig.db, "lock")).length === 1);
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
  const held = db.withLock(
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
  await assert.rejects(held, { name: "SessionEnded", message: /"lock" was lost.*keep-alive/ });
  assert.equal(await db.get("written"), undefined);
  assert.match(log.join("\n"), /no keep-alive was acknowledged/);
});

test("a check conflicts with the deletion of a ticket key that ends with the session", async (rig) => {
  const [{ db }, older] = [rig, await rig.olderClient()];
  const held = db.withLock("lock", async (lock) => {
    await db.put("other", "", { session: lock.session });
    const write = db.transact(async (tx) => {
      await lock.check(tx);
      await older.delete("lock/line"); // as the first transaction that ends an oversized session may
      tx.put("written", "");
    });
    await assert.rejects(write, /is not held/);
  });
  await assert.rejects(held, wasLost);
});

test("a waiter learns that its own key or the ticket key was deleted", async (rig) => {
  const older = await rig.olderClient();
  for (const index of [-1, 0]) {
    const held = rig.db.withLock("lock", async (lock) => {
      const waiter = rig.connect().withLock("lock", () => assert.fail("two holders"));
      const failed = assert.rejects(waiter, /deleted or overwritten/);
      await eventually(async () => (await waiters(rig.db, "lock")).length === 2);
      await older.delete((await lockKeys(rig.db, "lock")).at(index));
      await failed;
      if (index === 0) await lost(lock);
    });
    await (index === 0 ? assert.rejects(held, wasLost) : held);
  }
});

/** Deletes all keys of a lock, as an older client does that deletes their prefix. */
async function erase(older, name) {
  for (const key of await lockKeys(older, name)) await older.delete(key);
}

test("a holder whose keys were deleted gets the cause, and the log gets no key", async (rig) => {
  const log = [];
  const db = rig.connect(rig.endpoint, { log: (line) => log.push(line) });
  const held = db.withLock("cart/7", async (lock) => {
    await erase(await rig.olderClient(), "cart/7");
    await lost(lock);
    assert.ok(lock.signal.reason instanceof SessionEnded);
    assert.match(lock.signal.reason.message, /cart\/7.*deleted or overwritten/);
    await db.withLock("cart/7", (next) => assert.ok(next.token > lock.token));
  });
  await assert.rejects(held, wasLost);
  assert.match(log.join("\n"), /deleted or overwritten/);
  assert.doesNotMatch(log.join("\n"), /cart/);
});

/** Puts the keys of all waiters again, which detaches them from their sessions. */
async function rewrite(older, name, list = waiters) {
  for (const key of await list(older, name)) await older.put(key, (await older.get(key)).value);
}

const holds = {
  lock: (db, name, run, options) => db.withLock(name, run, options),
  election: (db, name, run, options) => db.election(name).campaign("me", run, options),
};

for (const [kind, hold] of Object.entries(holds)) {
  const isFree = async (db) => (await waiters(db, kind)).length === 0;

  test(`${kind}: an overwritten key is a loss, and is deleted`, async (rig) => {
    const older = await rig.olderClient();
    const held = hold(rig.db, kind, async (holder) => {
      const waiter = hold(rig.connect(), kind, () => assert.fail("two holders"));
      const failed = assert.rejects(waiter, /deleted or overwritten/);
      await eventually(async () => (await waiters(rig.db, kind)).length === 2);
      await older.transact((tx) => rewrite(tx, kind));
      await assert.rejects(rig.db.transact(holder.check), /deleted or overwritten/);
      await Promise.all([lost(holder), failed]);
      await eventually(() => isFree(rig.db));
    });
    await assert.rejects(held, wasLost);
  });

  test(`${kind}: a release deletes a key that was just overwritten`, async (rig) => {
    const older = await rig.olderClient();
    await assert.rejects(
      hold(rig.db, kind, () => rewrite(older, kind, lockKeys)),
      wasLost,
    );
    await eventually(() => isFree(rig.db));
  });

  test(`${kind}: a function that has lost it ends with an error, even if it has not noticed`, async (rig) => {
    const [older, name, failure] = [await rig.olderClient(), `${kind}2`, new Error("its own")];
    const eraseKeys = () => erase(older, name);
    const endSession = async () => {
      const [key] = await waiters(older, name);
      const body = JSON.stringify({ session: String(BigInt(`0x${key.slice(-25, -9)}`)) });
      await fetch(`http://${rig.endpoint}/v1/end-session`, { method: "POST", body });
    };
    const shareAndErase = ({ session }) => older.put("k", "", { session }).then(eraseKeys);
    for (const lose of [endSession, eraseKeys, shareAndErase]) {
      await assert.rejects(hold(rig.db, name, lose, { ttlMs: 3_600_000 }), wasLost);
    }
    const fail = () => endSession().then(() => Promise.reject(failure));
    await assert.rejects(hold(rig.db, name, fail), failure);

    // This is what the end of "await using db" does.
    const [db, entered] = [rig.connect(rig.endpoint, { timeoutMs: 2000 }), gate()];
    const held = hold(db, name, (holder) => (entered.resolve(), lost(holder)));
    await entered;
    await Promise.all([assert.rejects(held, wasLost), db[Symbol.asyncDispose]()]);
  });

  test(`${kind}: a release whose answer is lost is not a loss`, async (rig) => {
    const relay = await rig.relay();
    relay.onResponse = (data) => data.includes('"found":true') && relay.cut();
    assert.equal(await hold(rig.connect(relay.address), kind, () => "held"), "held");
    assert.equal(relay.count("end-session"), 2);
  });

  test(`${kind}: no call on the data sees or frees it, whether it was taken in a batch or not`, async (rig) => {
    const { db } = rig;
    await times(4, (i) =>
      hold(db, `${kind}/${i}`, async (holder) => {
        const [prefix, keys] = [`${kind}/${i}/`, await lockKeys(db, `${kind}/${i}`)];
        await db.put(`${prefix}item`, "");
        assert.deepEqual(await keysOf(db.scan(prefix)), [`${prefix}item`]);
        assert.equal(await db.transact((tx) => tx.deleteRange(prefix)), 1);
        assert.equal(await db.deleteRange(prefix), 0);
        assert.equal(keys.length, 2);
        for (const key of keys) {
          const writes = [db.put(key, ""), db.delete(key), db.transact((tx) => tx.delete(key))];
          await times(3, (w) => assert.rejects(writes[w], /belongs to a lock/));
        }
        await db.transact(holder.check);
      }),
    );
  });
}

test("a lock and an election refuse each other's name", async (rig) => {
  const [db, never] = [rig.connect(), () => assert.fail("two holders")];
  await holds.lock(rig.db, "a", async () => {
    await assert.rejects(db.election("a").leader(), /"a" is a lock, not an election/);
    await assert.rejects(holds.election(db, "a", never), /"a" is a lock, not an election/);
  });
  await holds.election(rig.db, "b", () => {});
  await assert.rejects(holds.lock(db, "b", never), /"b" is an election, not a lock/);
});

test("a planned switch of clusters gives a key a new version, but is not a loss", async (rig) => {
  const [copied, older] = [btoa("copied by the standby"), await rig.olderClient()];
  let lineage = { "Flotilla-Cluster": "000000000000000a" };
  const successor = {
    "Flotilla-Cluster": "000000000000000b",
    "Flotilla-Predecessors": "000000000000000a",
  };
  const proxy = await rig.server(async (path, message, response) => {
    const request = { method: "POST", body: JSON.stringify(message) };
    const answer = await fetch(`http://${rig.endpoint}${path}`, request);
    const body = await answer.text();
    if (body.includes(copied)) lineage = successor;
    response.writeHead(answer.status, lineage).end(body);
  });
  const db = rig.connect(proxy);
  const held = db.withLock("x", async (lock) => {
    const [key] = await waiters(db, "x");
    await older.put(key, atob(copied), { session: lock.session });
    await eventually(() => lineage === successor);
    await assert.doesNotReject(db.transact(lock.check));
    assert.ok(!lock.signal.aborted);
    await rewrite(older, "x");
    await assert.rejects(db.transact(lock.check), SessionEnded);
  });
  await assert.rejects(held, wasLost);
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
