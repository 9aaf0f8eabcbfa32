// A user's program. It is only compiled, against the installed package.

import { Client, ConditionFailed, type Row, startNode, type Transaction } from "flotilla-kv";

function credit(db: Client | Transaction, key: string, amount: bigint): Promise<bigint> {
  return db.transact(async (tx) => {
    const balance = BigInt((await tx.get(key))?.text() ?? 0) + amount;
    tx.put(key, String(balance));
    return balance;
  });
}

async function first(db: Client | Transaction, signal?: AbortSignal): Promise<Row | undefined> {
  for await (const row of db.scan("a/", { limit: 1, signal })) return row;
  return db.get(new Uint8Array([1]), { signal });
}

export async function main(): Promise<bigint> {
  const db = new Client((await startNode()).endpoint, { log: console.warn });
  await db.put("k", "v", { ifExists: false }).catch((error) => error instanceof ConditionFailed);
  // @ts-expect-error A key is not a number.
  await db.get(7);
  // @ts-expect-error A version is not a number.
  await db.get("k", { snapshot: 7 });
  // @ts-expect-error A view cannot write.
  await db.view((view) => view.put("k", "v"));
  const { result, version: committed } = await db.transactWithVersion((tx) => credit(tx, "a", 1n));
  await db.put("k", "v", { ifVersion: committed + result + (await db.increment("n")) });
  const user: { name: string } | undefined = (await db.get("user"))?.json<{ name: string }>();
  // @ts-expect-error The type of JSON is unknown, unless it is given.
  (await db.get(user?.name ?? "user"))?.json().name;
  await db.transact(async (tx) =>
    tx.transact(async (tx) => (await tx.noConflict.get("k"))?.json()),
  );
  await db.view(async (view) => (await view.getMany(["k"]))[0]?.json());
  // @ts-expect-error A missing bound is not an open one.
  await db.deleteRange("log/", { fromStart: true, end: (await db.get("checkpoint"))?.value });
  // @ts-expect-error A write's version is not a position.
  db.watch("k", { after: committed });
  const after = await db.view(async (view) => (await view.get("k"), view.position));
  for await (const { events } of db.watch("k", { after })) events[0]?.json();
  for await (const { position } of db.watch("k", { after: db.scan("k").position })) position.at(0);
  for await (const { events, version } of db.watch("k")) if (events[0]?.deleted) return version;
  for await (const row of db.scan("a/", { delimiter: "/" })) if (row.isPrefix) row.keyText();
  const reached: bigint = await db.watch("k").waitForProgress({ version: committed });
  // @ts-expect-error A position is not a version.
  await db.watch("k").requestProgress({ version: after || reached });
  return db.withLock("lock", (lock) =>
    db.transact(async (tx) => {
      await Promise.all([lock.check(tx), first(tx, lock.signal)]);
      return credit(tx, "ada", lock.token);
    }),
  );
}
