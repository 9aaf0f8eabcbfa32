// The ticket lock on which locks and elections are built. Its keys and rules are those of the Go
// package client/recipes, whose wait_queue.go, cleanup.go and loss.go have the safety arguments:
//
//     NAME/line                                      the last ticket, and a floor for all waiters
//     NAME/line/0000000000000000042/SESSION-ATTEMPT  a waiter, with its ticket
//
// Nodes show these keys only in a span that starts with NAME/line, and ends at a ticket.

import { randomBytes } from "node:crypto";

import {
  decodeKey,
  decodeRow,
  encodeKey,
  encodeSpan,
  type Key,
  keyBytes,
  quote,
  type Span,
  spanOfKey,
} from "./data.js";
import {
  Conflict,
  InvalidArgument,
  LockBusy,
  SessionEnded,
  Unavailable,
  VersionTooOld,
} from "./errors.js";
import type { Position } from "./position.js";
import type { Retrier } from "./retry.js";
import { differ } from "./route.js";
import type { Session } from "./session.js";
import { Snapshot } from "./snapshot.js";
import type { Transaction } from "./transaction.js";
import type { Context } from "./transport.js";
import type { Data, Row } from "./types.js";
import { after, ignore, now, type Scope, sleep, throwIfAborted } from "./wait.js";
import { watch } from "./watch.js";
import type * as wire from "./wire.js";

// The bits of a version that follow its milliseconds.
const logicalBits = 18n;
// How often an observer looks at the queue, in case its watch is on a frozen node.
export const recheckMs = 5000;
export const retryMs = 200;
// A watch needs a new connection.
const watchRoundTrips = 3;
// Keys with higher tickets may belong to an election with a longer name.
const endOfTerms = 10n ** 13n;
const startOfTerms = 10n ** 11n;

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
  /** The ticket key must be deleted once the queue is empty. */
  temporary: boolean;
  /** The ticket key was attached to the session. */
  attached: boolean;
  /** The version of its key, and the cluster in which the key has that version. */
  version: bigint;
  cluster: string;
}

/** Returns whether a waiter's key is as it was written. An overwrite detaches it from the session. */
function isUnchanged(entry: Entry, own: wire.Row, cluster: string): boolean {
  const version = BigInt(own.version); // 0 for a transaction's own write
  // After a planned switch, the session and its keys continue under new versions.
  if (version && differ(entry.cluster, cluster)) Object.assign(entry, { version, cluster });
  return version === entry.version;
}

function decodeTickets(row: Row): Tickets | undefined {
  const text = row.text();
  const [, last, floor] = /^(\d{1,19}) (\d{1,19})/.exec(text) ?? [];
  if (last === undefined || floor === undefined) return undefined;
  return { last: BigInt(last), floor: BigInt(floor), temporary: text.endsWith(" temporary") };
}

function verifying(scope: Scope, session: Session): Context {
  return { scope, lane: "lock", overdueMs: session.verifyOverdueMs };
}

function foreign(key: Key): InvalidArgument {
  return new InvalidArgument(
    `${quote(key)} was not written by a lock or election: delete it, or use another name`,
  );
}

export class WaitQueue {
  readonly key: Key;
  /** It never exists. A new holder deletes it, which conflicts with the checks of the last. */
  readonly fence: Key;

  constructor(
    readonly retrier: Retrier,
    readonly name: Key,
    readonly isLock: boolean,
  ) {
    this.key = `${name}/line`;
    this.fence = this.#keyOf(0n);
  }

  busy(): LockBusy {
    return new LockBusy(`${quote(this.name)} is held by another process, or by another call`);
  }

  lost(): SessionEnded {
    return new SessionEnded(
      `${quote(this.name)} is not held: it was released, its session has ended, or its keys were deleted or overwritten. Another may have held it meanwhile: check what was done under it, and acquire it again`,
    );
  }

  /** Returns a version as a ticket. Locks count microseconds, and elections milliseconds. */
  timeOf(version: bigint): bigint {
    return (version >> logicalBits) * (this.isLock ? 1000n : 1n);
  }

  /** Like timeOf, but orders the tickets of a lock within a millisecond. */
  exactTimeOf(version: bigint): bigint {
    const logical = this.isLock ? version % (1n << logicalBits) : 0n;
    return this.timeOf(version) + (logical < 999n ? logical : 999n);
  }

  /** Returns whether newcomers see a waiter. A floor falls only if the ticket key was reset. */
  isQueued(entry: Entry, { cluster }: Snapshot, own?: wire.Row, ticketKey?: wire.Row): boolean {
    if (!own || !ticketKey || !isUnchanged(entry, own, cluster)) return false;
    const [{ floor, ticket }, tickets] = [entry, decodeTickets(decodeRow(ticketKey))];
    return !!tickets && floor <= tickets.floor && tickets.floor <= ticket && ticket <= tickets.last;
  }

  /**
   * Returns whether the ticket key ends with the holder's session. An oversized session ends in
   * several transactions, so it may go before the holder's key.
   */
  isAttached(entry: Entry, ticketKey?: wire.Row): boolean {
    const tickets = ticketKey && decodeTickets(decodeRow(ticketKey));
    return entry.attached && tickets?.last === entry.ticket; // a waiter's write detaches it
  }

  /** Reads a holder's keys until it is not queued. An older client may change them. */
  async monitor(session: Session, entry: Entry): Promise<void> {
    for (;;) {
      await sleep([session.ended], session.verifyMs);
      const rows = await this.changedKeys([session.ended], session, entry);
      if (!rows) continue;
      session.loseLock(this.lost());
      // The key may be detached, and the holder's function may never return.
      const { closed } = this.retrier.keeper.transport;
      if (rows[0]) await this.#transact(closed, (tx) => tx.delete(keyBytes(entry.key)));
      return;
    }
  }

  /** Returns a holder's key and the ticket key if they show that it is not queued. */
  async changedKeys(
    scope: Scope,
    session: Session,
    entry: Entry,
  ): Promise<(wire.Row | undefined)[] | undefined> {
    const [snapshot, context] = [new Snapshot(this.retrier.keeper), verifying(scope, session)];
    // The session decides how long an outage may last.
    const rows = await snapshot.rows(context, [entry.key, this.key]).catch(ignore);
    return rows && !this.isQueued(entry, snapshot, ...rows) ? rows : undefined;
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
    const takeTicket = async (tx: Transaction) => {
      const { tickets, empty } = await this.#readTickets(tx);
      const lowest = empty ? undefined : await this.#lowest(tx, tickets);
      if (lowest !== undefined && now() >= deadline) throw this.busy();
      const ticket = await this.#nextTicket(tx, tickets, empty);
      const { temporary, last } = tickets;
      // The end of the session then leaves no key.
      const attached = temporary && lowest === undefined && this.timeOf(tx.attempt.version) > last;
      const [key, floor] = [this.#keyOf(ticket) + suffix, lowest ?? ticket];
      const entry = { key, ticket, floor, temporary, attached };
      const text = `${ticket} ${floor}${temporary ? " temporary" : ""}`;
      tx.put(keyBytes(this.key), text, attached ? { session } : {});
      if (lowest === undefined) tx.delete(keyBytes(this.fence));
      tx.put(keyBytes(entry.key), value, { session });
      return { entry, attempt: tx.attempt };
    };
    for (;;) {
      try {
        const { entry, attempt } = await this.#transact(scope, takeTicket, deadline);
        return { ...entry, version: attempt.committed, cluster: attempt.cluster };
      } catch (error) {
        throwIfAborted(scope);
        if (!(error instanceof Conflict)) throw error; // which means that many others are joining
      }
    }
  }

  /** Detaches the ticket key unless the cluster's time has passed the ticket, as the next must. */
  async confirmAttachment(scope: Scope, entry: Entry): Promise<void> {
    if (!entry.attached || this.timeOf(entry.version) > entry.ticket) return;
    await sleep(scope, 1);
    const queued = await this.#transact(scope, async (tx) => {
      const { attempt } = tx;
      const [own, row] = await attempt.get(attempt.context, [entry.key, this.key], true);
      if (row?.version === String(entry.version) && this.timeOf(attempt.version) <= entry.ticket) {
        tx.put(keyBytes(this.key), decodeRow(row).value);
        entry.attached = false;
      }
      return this.isQueued(entry, attempt, own, row);
    });
    if (!queued) throw this.lost();
  }

  async awaitTurn(scope: Scope, session: Session, entry: Entry, deadline: number): Promise<void> {
    while (entry.floor !== entry.ticket) {
      try {
        const { ahead, position } = await this.#predecessor(verifying(scope, session), entry);
        if (!ahead) return;
        // A watch that is cancelled while it opens makes its node suspect.
        const openingMs = watchRoundTrips * this.retrier.keeper.transport.route.roundTripMs;
        const ms = Math.min(deadline - now(), session.verifyMs + openingMs);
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
      const batches = watch(transport, [...scope, timeout.signal], span, { ...from });
      for await (const { events } of batches) {
        if (events.length > 0) return;
      }
    } catch (error) {
      throwIfAborted(scope);
      if (!timeout.signal.aborted && !(error instanceof VersionTooOld)) throw error;
    } finally {
      timer.cancel();
    }
  }

  /** Deletes an entry's key if it has outlived its session, and the ticket key of a free lock. */
  async cleanUp(scope: Scope, entry?: Entry): Promise<void> {
    const keys = (entry ? [this.key, entry.key] : [this.key]).map(keyBytes);
    const remove = async (tx: Transaction): Promise<boolean> => {
      const [row, own] = await tx.getMany(keys);
      if (own) tx.delete(own.key);
      if (own || !this.isLock) return !this.isLock;
      const tickets = this.#parse(row);
      if (!row || !tickets.temporary || (await this.#lowest(tx, tickets)) !== undefined)
        return true;
      if (this.timeOf(tx.attempt.version) <= tickets.last) return false; // the next could be lower
      tx.delete(keyBytes(this.key));
      return true;
    };
    for (const ms of [1, 2, 4, 8]) {
      if (await this.#transact(scope, remove)) return;
      await sleep(scope, ms);
    }
  }

  /** Nodes mark what it writes, which hides the keys and protects them from other writes. */
  #transact<T>(
    scope: Scope,
    run: (tx: Transaction) => T | PromiseLike<T>,
    admitBy?: number,
  ): Promise<T> {
    const own = (tx: Transaction): T | PromiseLike<T> => {
      tx.attempt.ofLock = true;
      return run(tx);
    };
    return this.retrier.transact(scope, own, admitBy);
  }

  /** Returns the lowest key that a waiter with this ticket can have. */
  #keyOf(ticket: bigint): Key {
    return `${this.key}/${String(ticket).padStart(19, "0")}`;
  }

  #parse(row: Row | undefined): Tickets {
    if (!row) return { last: 0n, floor: 1n, temporary: this.isLock };
    const tickets = decodeTickets(row);
    if (!tickets) throw foreign(this.key);
    // The unit of the tickets tells the kind. Those of the first releases are lower, and fit both.
    const ofLock = tickets.last >= endOfTerms;
    if (tickets.last >= startOfTerms && ofLock !== this.isLock) {
      const kinds = ofLock ? "a lock, not an election" : "an election, not a lock";
      throw new InvalidArgument(`${quote(this.name)} is ${kinds}: use another name`);
    }
    return tickets;
  }

  /**
   * Reads the ticket key, and tells whether no waiter follows it. An election's ticket key outlives
   * its waiters, so one request reads both. A lock may have too many deleted waiters for that, but
   * a free one has no ticket key.
   */
  async #readTickets(tx: Transaction): Promise<{ tickets: Tickets; empty: boolean }> {
    if (this.isLock)
      return { tickets: this.#parse(await tx.get(keyBytes(this.key))), empty: false };
    const { attempt } = tx;
    const span = { start: this.key, end: this.#keyOf(endOfTerms) };
    const rows: wire.Row[] = [];
    for await (const row of attempt.scan(attempt.context, { span, limit: 2 })) rows.push(row);
    const row = rows[0]?.key === encodeKey(this.key) ? rows.shift() : undefined;
    attempt.keys.set(this.key, row);
    const tickets = this.#parse(row && decodeRow(row));
    return { tickets, empty: rows.length === 0 };
  }

  /** Returns a ticket above all that were issued, even if the ticket key has lost them. */
  async #nextTicket(tx: Transaction, { last }: Tickets, empty: boolean): Promise<bigint> {
    const time = this.exactTimeOf(tx.attempt.version);
    const ticket = time > last ? time : last + 1n;
    if (last > 0n || this.isLock || empty) return ticket;
    const { scope, lane = "lock" } = tx.attempt.context;
    const span = { start: this.#keyOf(ticket), end: this.#keyOf(endOfTerms) };
    const { rows } = await this.#waiters({ scope, lane }, span, 1, true);
    return rows[0] ? this.ticketOf(rows[0]) + 1n : ticket;
  }

  /** Returns the waiter before an entry, and fails unless the entry is queued. */
  async #predecessor(
    context: Context,
    entry: Entry,
  ): Promise<{ ahead?: wire.Row; position: Position }> {
    const snapshot = new Snapshot(this.retrier.keeper);
    const span = encodeSpan({ start: this.#keyOf(entry.floor), end: `${entry.key}\0` });
    const request: wire.ReadRequest = { keys: [encodeKey(this.key)], spans: [span], reverse: true };
    const rows: wire.Row[] = [];
    do {
      request.limit = 3 - rows.length;
      const page = await snapshot.read(context, request);
      rows.push(...page.rows);
      request.cursor = page.cursor;
    } while (request.cursor && rows.length < 3);
    // Without the ticket key, the second row is not the entry's own.
    const [tickets, own, ahead] = rows;
    if (own?.key !== encodeKey(entry.key) || !this.isQueued(entry, snapshot, own, tickets)) {
      throw this.lost();
    }
    if (ahead) this.ticketOf(ahead);
    return { ahead, position: { version: snapshot.version, cluster: snapshot.cluster } };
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
