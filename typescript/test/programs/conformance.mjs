// Runs the conformance cases of test/apiclients. Each step is the method of its name.

import { Buffer } from "node:buffer";
import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

import { Client, FlotillaError } from "flotilla-kv";

const db = new Client(process.argv[2]);
const bytes = (text) => (text === undefined ? undefined : Buffer.from(text, "latin1"));
const text = (data) => Buffer.from(data).toString("latin1");

class Runner {
  holders = {};

  constructor(prefix) {
    this.prefix = prefix;
  }

  key(key) {
    return key === undefined ? undefined : bytes(this.prefix + key);
  }

  span(s, more) {
    const bounds = ["start", "end"]
      .filter((name) => name in s)
      .map((name) => [name, this.key(s[name])]);
    return [this.key(""), { ...Object.fromEntries(bounds), ...more }];
  }

  pairs(rows) {
    const name = (row) => text(row.key).slice(this.prefix.length);
    return rows
      .map((row) => name(row) + (row.deleted ? " deleted" : `=${text(row.value)}`))
      .join(" ");
  }

  async rows(s, reader = db) {
    const rows = [];
    const span = this.span(s, { limit: s.limit, reverse: s.reverse });
    for await (const row of reader.scan(...span)) rows.push(row);
    return rows;
  }

  conditions(s) {
    return {
      ...("if_exists" in s && { ifExists: s.if_exists }),
      ...("if_value" in s && { ifValue: bytes(s.if_value) }),
      ...(s.if_marked && { ifVersion: this.marked }),
    };
  }

  async put(s) {
    this.last = await db.put(this.key(s.key), bytes(s.value), {
      ...("ttl_ms" in s && { ttlMs: s.ttl_ms }),
      ...(s.keep_ttl && { keepTtl: true }),
      ...(s.session && { session: this.session }),
      ...this.conditions(s),
    });
  }

  async delete(s) {
    await db.delete(this.key(s.key), this.conditions(s));
  }

  async add(s) {
    await db.add(this.key(s.key), s.delta);
  }

  async increment(s) {
    return String(await db.increment(this.key(s.key), s.delta));
  }

  // Starts several writes at once, repeatedly, and returns the distinct outcomes.
  async overlap(s) {
    const outcomes = new Set();
    for (let i = 0; i < s.count; i++) {
      await Promise.all(s.writes.map((write) => this[write.op]({ ...write, key: s.key })));
      outcomes.add(await this.get(s));
    }
    return [...outcomes].sort().join(" ");
  }

  fill(s) {
    return db.transact((tx) => {
      for (let i = 0; i < s.count; i++) tx.put(this.key("az"[i % 2] + i), new Uint8Array(s.size));
    });
  }

  mark() {
    this.marked = this.last;
  }

  start_session() {
    return new Promise((started) => {
      this.ended = db.withSession(
        (session) =>
          new Promise((end) => {
            [this.session, this.end] = [session, end];
            started();
          }),
      );
    });
  }

  end_session() {
    this.end();
    return this.ended;
  }

  async get(s) {
    const row = await db.get(this.key(s.key), s.at_mark ? { snapshot: this.marked } : {});
    return row ? `=${text(row.value)}${row.expires ? " expires" : ""}` : "missing";
  }

  async scan(s) {
    return this.pairs(await this.rows(s));
  }

  async count(s) {
    return String((await this.rows(s)).length);
  }

  async delete_range(s) {
    const open = (s.start ?? s.end) && { fromStart: !s.start, toEnd: !s.end };
    return String(await db.deleteRange(...this.span(s, open)));
  }

  async copy(s) {
    let attempts = 0;
    await db.transact(async (tx) => {
      const row = s.key && (await tx.get(this.key(s.key)));
      tx.put(
        this.key(s.to),
        s.key ? (row?.value ?? "") : bytes(this.pairs(await this.rows(s, tx))),
      );
      if (++attempts === 1) await this.put({ key: s.interfere, value: "interfered" });
    });
    return `${attempts} attempts`;
  }

  async watch(s) {
    const all = [];
    for await (const { events } of db.watch(...this.span(s, { afterVersion: this.marked }))) {
      if (all.push(...events) >= s.count) break;
    }
    return this.pairs(all);
  }

  async exceed_quota(s) {
    for (;;) await sleep(50, await db.put(this.key(s.key), ""));
  }

  // A lock has its own session here. It also gets its own client, whose calls would take turns.
  lock(s) {
    const client = new Client(process.argv[2]);
    const [name, options] = [this.key(s.key), { ttlMs: 15_000, waitMs: s.wait_ms ?? 60_000 }];
    return new Promise((acquired, failed) => {
      const hold = (held) =>
        new Promise((release) => {
          this.holders[s.holder] = { held, release, released };
          acquired();
        });
      const released = (
        s.elect
          ? client.election(name).campaign("", hold, options)
          : client.withLock(name, hold, options)
      ).finally(() => client.close());
      released.catch(failed);
    });
  }

  unlock(s) {
    this.holders[s.holder].release();
    return this.holders[s.holder].released;
  }

  async check(s) {
    let attempts = 0;
    await db.transact(async (tx) => {
      await this.holders[s.holder].held.check(tx);
      tx.put(this.key("z"), "");
      if (++attempts === 1) for (const step of s.during ?? []) await this.run(step);
    });
    return `${attempts} attempts`;
  }

  async run(s) {
    try {
      return (await this[s.op](s)) ?? "ok";
    } catch (error) {
      if (!(error instanceof FlotillaError)) throw error;
      return error.code;
    }
  }
}

for (const line of readFileSync(0, "utf8").trim().split("\n")) {
  const { prefix, steps } = JSON.parse(line);
  const [runner, results] = [new Runner(prefix), []];
  for (const step of steps) results.push(await runner.run(step));
  console.log(JSON.stringify(results));
}
