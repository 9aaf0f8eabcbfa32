// The ticket lock on which locks and elections are built. Its keys and rules are those of the Go
// package client/recipes, whose wait_queue.go and cleanup.go have the safety arguments:
//
//     NAME/line                                      the last ticket, and a floor for all waiters
//     NAME/line/0000000000000000042/SESSION-ATTEMPT  a waiter, with its ticket

import { randomBytes } from "node:crypto";

import { decodeKey, decodeRow, type Key, keyBytes, quote, type Span, spanOfKey } from "./data.js";
import {
  Conflict,
  InvalidArgument,
  LockBusy,
  SessionEnded,
  Unavailable,
  VersionTooOld,
} from "./errors.js";
import type { Retrier } from "./retry.js";
import type { Session } from "./session.js";
import { Snapshot } from "./snapshot.js";
import type { Transaction } from "./transaction.js";
import type { Context } from "./transport.js";
import type { Data, Row } from "./types.js";
import { after, now, type Scope, sleep, throwIfAborted } from "./wait.js";
import { type Position, watch } from "./watch.js";
import type * as wire from "./wire.js";

// The bits of a version that follow its milliseconds.
const logicalBits = 18n;
// How often a waiter looks at the queue, in case its watch is on a frozen node.
export const recheckMs = 5000;
export const retryMs = 200;
// Keys with higher tickets may belong to an election with a longer name.
const endOfTerms = 10n ** 13n;

/** The value of the ticket key. */
interface Tickets {
  last: bigint;
  floor: bigint;
  /** The key may be deleted once the queue is empty. */
  temporary: boolean;
}

/** A waiter. */
export interface Entry {
  key: Key;
  ticket: bigint;
  floor: bigint;
}

function foreign(key: Key): InvalidArgument {
  return new InvalidArgument(
    `${quote(key)} was not written by a lock or election: delete it, or use another name`,
  );
}

export class WaitQueue {
  readonly key: Key;

  constructor(
    readonly retrier: Retrier,
    readonly name: Key,
    readonly isLock: boolean,
  ) {
    this.key = `${name}/line`;
  }

  busy(): LockBusy {
    return new LockBusy(`${quote(this.name)} is held by another process, or by another call`);
  }

  lost(): SessionEnded {
    return new SessionEnded(
      `${quote(this.name)} is not held: it was released, or its session has ended`,
    );
  }

  /** Returns a version as a ticket. Locks count microseconds, and elections milliseconds. */
  timeOf(version: bigint): bigint {
    return (version >> logicalBits) * (this.isLock ? 1000n : 1n);
  }

  ticketOf(row: wire.Row): bigint {
    const key = decodeKey(row.key);
    const digits = /^\/(\d{19})(\/|$)/.exec(key.slice(this.key.length))?.[1];
    if (digits === undefined) throw foreign(key);
    return BigInt(digits);
  }

  /** Takes a ticket. After any failure, the caller must end the session. */
  async join(scope: Scope, session: Session, value: Data, deadline: number): Promise<Entry> {
    const suffix = `/${session.id.toString(16).padStart(16, "0")}-${randomBytes(4).toString("hex")}`;
    const takeTicket = async (tx: Transaction): Promise<Entry> => {
      const tickets = this.#parse(await tx.get(keyBytes(this.key)));
      const lowest = await this.#lowest(tx, tickets);
      if (lowest !== undefined && now() >= deadline) throw this.busy();
      const time = this.timeOf(tx.attempt.version);
      const ticket = time > tickets.last ? time : tickets.last + 1n;
      const entry = { key: this.#keyOf(ticket) + suffix, ticket, floor: lowest ?? ticket };
      tx.put(
        keyBytes(this.key),
        `${ticket} ${entry.floor}${tickets.temporary ? " temporary" : ""}`,
      );
      tx.put(keyBytes(entry.key), value, { session });
      return entry;
    };
    for (;;) {
      try {
        return await this.retrier.transact(scope, takeTicket, deadline);
      } catch (error) {
        throwIfAborted(scope);
        if (!(error instanceof Conflict)) throw error; // which means that many others are joining
      }
    }
  }

  async awaitTurn(scope: Scope, entry: Entry, deadline: number): Promise<void> {
    const span = { start: this.#keyOf(entry.floor), end: `${entry.key}\0` };
    while (entry.floor !== entry.ticket) {
      try {
        const {
          rows: [own, ahead],
          position,
        } = await this.#waiters({ scope, lane: "lock" }, span, 2, true);
        if (!own || decodeKey(own.key) !== entry.key) throw this.lost();
        if (!ahead) return;
        const ms = Math.min(deadline - now(), recheckMs);
        if (ms <= 0) throw this.busy();
        await this.awaitChange(scope, spanOfKey(decodeKey(ahead.key)), position, ms);
      } catch (error) {
        // The session decides how long an outage may last.
        if (!(error instanceof Unavailable) || now() >= deadline) throw error;
        await sleep(scope, retryMs);
      }
    }
  }

  /** Returns the first waiter, and a span that changes after a position if that does. */
  async head(scope: Scope): Promise<{ row?: wire.Row; span: Span; position: Position }> {
    const [tickets] = await new Snapshot(this.retrier.keeper).rows({ scope }, [this.key]);
    const { floor } = this.#parse(tickets && decodeRow(tickets));
    const span = { start: this.#keyOf(floor), end: this.#keyOf(endOfTerms) };
    const {
      rows: [row],
      position,
    } = await this.#waiters({ scope, lane: "lock" }, span, 1);
    return { row, span: row ? spanOfKey(decodeKey(row.key)) : span, position };
  }

  /** Returns when the span has changed, or may have. The caller then looks again. */
  async awaitChange(scope: Scope, span: Span, from: Position, ms: number): Promise<void> {
    const timeout = new AbortController();
    const timer = after(ms, () => timeout.abort());
    try {
      const { transport } = this.retrier.keeper;
      for await (const { events } of watch(transport, [...scope, timeout.signal], span, from)) {
        if (events.length > 0) return;
      }
    } catch (error) {
      throwIfAborted(scope);
      if (!timeout.signal.aborted && !(error instanceof VersionTooOld)) throw error;
    } finally {
      timer.cancel();
    }
  }

  /** Deletes the ticket key of a free lock. */
  async cleanUp(scope: Scope): Promise<void> {
    const remove = async (tx: Transaction): Promise<boolean> => {
      const row = await tx.get(keyBytes(this.key));
      const tickets = this.#parse(row);
      if (!row || !tickets.temporary || (await this.#lowest(tx, tickets)) !== undefined)
        return true;
      if (this.timeOf(tx.attempt.version) <= tickets.last) return false; // the next could be lower
      tx.delete(keyBytes(this.key));
      return true;
    };
    for (const ms of [1, 2, 4, 8]) {
      if (await this.retrier.transact(scope, remove)) return;
      await sleep(scope, ms);
    }
  }

  /** Returns the lowest key that a waiter with this ticket can have. */
  #keyOf(ticket: bigint): Key {
    return `${this.key}/${String(ticket).padStart(19, "0")}`;
  }

  #parse(row: Row | undefined): Tickets {
    if (!row) return { last: 0n, floor: 1n, temporary: this.isLock };
    const text = row.text();
    const [, last, floor] = /^(\d{1,19}) (\d{1,19})/.exec(text) ?? [];
    if (last === undefined || floor === undefined) throw foreign(this.key);
    return { last: BigInt(last), floor: BigInt(floor), temporary: text.endsWith(" temporary") };
  }

  /** Returns the current waiters in a span. */
  async #waiters(
    context: Context,
    span: Span,
    limit: number,
    reverse = false,
  ): Promise<{ rows: wire.Row[]; position: Position }> {
    const snapshot = new Snapshot(this.retrier.keeper);
    const rows: wire.Row[] = [];
    for await (const row of snapshot.scan(context, { span, limit, reverse })) {
      this.ticketOf(row);
      rows.push(row);
    }
    return { rows, position: { version: snapshot.version, cluster: snapshot.cluster } };
  }

  /**
   * Returns the first waiter's ticket. A transaction that has read the ticket key can rely on the
   * absence of waiters: none ever returns, and a new one rewrites that key.
   */
  async #lowest(tx: Transaction, { last, floor }: Tickets): Promise<bigint | undefined> {
    if (last < floor) return undefined;
    const span = { start: this.#keyOf(floor), end: this.#keyOf(last + 1n) };
    const { scope, lane = "lock" } = tx.attempt.context;
    const {
      rows: [first],
    } = await this.#waiters({ scope, lane }, span, 1);
    return first && this.ticketOf(first);
  }
}
