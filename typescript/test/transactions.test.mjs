import assert from "node:assert/strict";

import { Conflict, InvalidArgument } from "flotilla-kv";

import { collect, gate, keysOf, seeded, sleep, test, textOf, times } from "./helpers.mjs";

const credit = (db, key, amount) =>
  db.transact(async (tx) => tx.put(key, String(Number((await textOf(tx, key)) ?? 0) + amount)));

test("a nested transaction never commits alone, whichever client has started it", async (rig) => {
  class Bank {
    db = rig.connect();
    deposit(db = this.db) {
      return db.transact((tx) => credit(tx, this.account, 1));
    }
    account = "ada";
  }
  const failure = new Error("no");
  await assert.rejects(
    rig.db.transact(async (tx) => {
      await new Bank().deposit(tx);
      throw failure;
    }),
    failure,
  );
  assert.equal(await rig.db.get("ada"), undefined);
  await new Bank().deposit();
  assert.equal(await textOf(rig.db, "ada"), "1");
});

test("a worker that starts inside a transaction keeps its acknowledged writes", async ({ db }) => {
  await assert.rejects(
    db.transact(async () => {
      await sleep(1).then(() => credit(db, "worker", 1));
      throw new Error("no");
    }),
  );
  assert.equal(await textOf(db, "worker"), "1");
});

test("concurrent nested transactions take turns, and a failed one is undone", async ({ db }) => {
  await db.transact(async (tx) => {
    const failing = tx.transact(async (inner) => {
      await credit(inner, "n", 100);
      throw new Error("no");
    });
    await Promise.all([credit(tx, "n", 1), assert.rejects(failing), credit(tx, "n", 2)]);
  });
  assert.equal(await textOf(db, "n"), "3");
});

test("a nested transaction that waits for itself fails", async (rig) => {
  const db = rig.connect(rig.endpoint, { timeoutMs: 200 });
  await assert.rejects(
    db.transact((tx) => tx.transact(() => tx.transact(() => {}))),
    /its given|was given/,
  );
});

test("concurrent reads share the snapshot of the first", async (rig) => {
  let stop = false;
  const writer = (async () => {
    for (let i = 0; !stop; i++)
      await rig.db.transact((tx) => ["a", "b", "c"].map((k) => tx.put(k, `${i}`)));
  })();
  const db = rig.connect();
  for (let i = 0; i < 200; i++) {
    const values = await db.view((view) =>
      Promise.all(["a", "b", "c"].map((k) => textOf(view, k))),
    );
    assert.equal(new Set(values).size, 1);
  }
  stop = true;
  await writer;
});

test("a call that is not awaited fails the transaction, and nothing else", async (rig) => {
  const { db } = rig;
  let leaked;
  for (const forget of [
    (tx) => tx.get("k"),
    (tx) => tx.noConflict.getMany(["k"]),
    (tx) => tx.scan("k").next(),
    (tx) => tx.deleteRange("k"),
    (tx) => credit(tx, "k", 1),
  ]) {
    const client = rig.connect();
    await assert.rejects(
      client.transact((tx) => {
        forget((leaked = tx));
        tx.put("written", "");
      }),
      /await every call/,
    );
    await client.close(); // The call now fails, which must not be an unhandled rejection.
  }
  await assert.rejects(
    db.view((view) => view.scan("k")),
    /iterator/,
  );
  assert.throws(() => leaked.put("written", ""), InvalidArgument);
  await assert.rejects(leaked.get("k"), InvalidArgument);
  assert.deepEqual(await keysOf(db.scan("")), []);
});

test("a scan whose unawaited step fails does not look empty", async (rig) => {
  const signal = AbortSignal.abort(new Error("the step failed"));
  await rig.db.put("row", "");
  await assert.rejects(
    rig.db.transact(async (tx) => {
      const rows = tx.scan("row", { signal });
      rows.next();
      tx.put("count", `${(await keysOf(rows)).length}`);
    }),
    /the step failed/,
  );
  assert.equal(await rig.db.get("count"), undefined);
});

test("a transaction that only reads runs at most twice", async (rig) => {
  await rig.db.transact((tx) => Array.from({ length: 3000 }, (_, i) => tx.put(`row/${i}`, "0")));
  let attempts = 0;
  await rig.db.transact(async (tx) => {
    attempts++;
    await collect(tx.scan("row/"));
    await rig.db.add("row/7", 1);
  });
  assert.equal(attempts, 2);
});

test("an error that outdated reads have caused leads to a retry", async ({ db }) => {
  const result = await db.transact(async (tx) => {
    const first = await tx.get("a");
    await tx.get("b");
    if (first) return "found";
    await db.put("a", "");
    throw new Error("missing");
  });
  assert.equal(result, "found");
  let attempts = 0;
  await assert.rejects(
    db.transact(() => Promise.reject(new Conflict(`${++attempts}`))),
    /1/,
  );
});

test("only what a scan has consumed can conflict", async ({ db }) => {
  await times(5, (i) => db.put(`q/${i}`, ""));
  for (const [reader, reverse, other, wanted] of [
    [(tx) => tx, false, "q/3", 1],
    [(tx) => tx, false, "q/", 2],
    [(tx) => tx, true, "q/3", 1],
    [(tx) => tx, true, "q/9", 2],
    [(tx) => tx.noConflict, false, "q/", 1],
  ]) {
    let attempts = 0;
    await db.transact(async (tx) => {
      for await (const row of reader(tx).scan("q/", { reverse })) if (row) break;
      if (++attempts === 1) await db.put(other, "");
      tx.put("out", "");
    });
    assert.equal(attempts, wanted, `${other} ${reverse}`);
  }
});

test("an aborted transaction writes nothing", async ({ db }) => {
  const [controller, reason, started] = [new AbortController(), new Error("stop"), gate()];
  const call = db.transact(
    async (tx) => {
      tx.put("k", "");
      await started;
    },
    { signal: controller.signal },
  );
  controller.abort(reason);
  started.resolve();
  await assert.rejects(call, reason);
  assert.equal(await db.get("k"), undefined);
});

test("reads, scans and nested calls agree with a model", async ({ db }) => {
  const draw = seeded(1);
  // As UTF-16, the last two have the opposite order.
  const keys = ["a", "a\0", "b", "c", "é", "\uffff", "😀"];
  const pairs = async (rows) => (await collect(rows)).map((row) => [row.keyText(), row.text()]);
  const sorted = (model) => keys.filter((k) => model.has(k)).map((k) => [k, `${model.get(k)}`]);
  const steps = async (tx, model, depth) => {
    for (let i = draw(12); i > 0; i--) {
      const [key, number] = [keys[draw(keys.length)], draw(100)];
      const [reverse, limit, keysOnly] = [draw(2) === 0, draw(8), draw(4) === 0];
      await [
        () => (tx.put(key, `${number}`, { keepTtl: reverse }), model.set(key, number)),
        () => (tx.delete(key), model.delete(key)),
        () => (tx.add(key, number), model.set(key, (model.get(key) ?? 0) + number)),
        async () => assert.equal(await textOf(tx, key), model.get(key)?.toString()),
        async () => {
          const all = sorted(model).map(([k, value]) => [k, keysOnly ? "" : value]);
          const got = await pairs(tx.scan("", { reverse, limit, keysOnly }));
          assert.deepEqual(got, (reverse ? all.reverse() : all).slice(0, limit));
        },
        async () => {
          const doomed = keys.filter((k) => k.startsWith(key) && model.delete(k));
          assert.equal(await tx.deleteRange(key), doomed.length);
        },
        async () => {
          const inner = new Map(model);
          const kept = await tx
            .transact(async (nested) => {
              if (depth < 3) await steps(nested, inner, depth + 1);
              return reverse || Promise.reject("undo");
            })
            .catch((error) => assert.equal(error, "undo"));
          if (kept)
            keys.forEach((k) => (inner.has(k) ? model.set(k, inner.get(k)) : model.delete(k)));
        },
      ][draw(7)]();
    }
    return model;
  };
  for (let [i, model] = [0, new Map()]; i < 150; i++) {
    model = await db.transact((tx) => steps(tx, new Map(model), 0));
    assert.deepEqual(await pairs(db.scan("")), sorted(model));
  }
});

test("retrying transactions may wait for independent ones that retry too", async (rig) => {
  const db = rig.connect(rig.endpoint, { timeoutMs: 3_600_000 });
  const conflictOnce = (key, then) => {
    let attempts = 0;
    return db.transact(async (tx) => {
      await tx.get(key);
      await (++attempts === 1 ? db.put(key, "") : then());
      tx.put(key, "done");
    });
  };
  await times(100, (i) => conflictOnce(`outer/${i}`, () => conflictOnce(`inner/${i}`, () => {})));
});

test("a range deletion spares the writes after its call", async ({ db }) => {
  await times(3, (i) => db.put(`d/${i}`, "5"));
  await db.transact(async (tx) => {
    const deleted = tx.deleteRange("d/");
    tx.put("d/0", "new");
    tx.add("d/1", 1);
    await deleted;
  });
  assert.deepEqual(
    (await collect(db.scan("d/"))).map((row) => row.text()),
    ["new", "1"],
  );
});

test("a transaction that waits to retry keeps no key from a nested one", async (rig) => {
  const db = rig.connect(rig.endpoint, { timeoutMs: 3_600_000 });
  await times(20, (i) =>
    db.transact(async (tx) => {
      await credit(i % 2 ? tx : db, "seq", 1);
      await credit(tx, "stock", 1);
    }),
  );
  assert.equal(await textOf(db, "stock"), "20");
});

test("transactWithVersion returns the version of the attempt that has committed", async (rig) => {
  const { db } = rig;
  let attempts = 0;
  const written = await db.transactWithVersion(async (tx) => {
    await tx.get("k");
    if (++attempts === 1) await db.put("k", "other");
    tx.put("k", "mine");
    return attempts;
  });
  assert.deepEqual(written, { result: 2, version: (await db.get("k")).version });
  for (const run of [(tx) => tx.get("k"), () => {}]) {
    const { version } = await db.transactWithVersion(run);
    assert.equal((await db.get("k", { snapshot: version })).text(), "mine");
  }
  await assert.rejects(
    db.transactWithVersion((tx) => tx.scan("k")),
    /iterator/,
  );
});

test("an outage is not blamed on a nested transaction", async (rig) => {
  const relay = await rig.relay();
  relay.freeze();
  const db = rig.connect(relay.address, { timeoutMs: 300 });
  const helpers = [(tx) => tx.get("k"), () => db.get("k").catch(() => db.get("k"))];
  await times(helpers.length, (i) =>
    db.transact(async (tx) => {
      const call = () => tx.transact((inner) => sleep(10).then(() => helpers[i](inner)));
      await times(3, () => assert.rejects(call(), { name: "Unavailable" }));
    }),
  );
});
