// Locks and elections.

import { Buffer } from "node:buffer";

import { decodeRow, describe, keyBytes, toBuffer, toKey } from "./data.js";
import { InvalidArgument, SessionEnded, Unavailable } from "./errors.js";
import { accepted, checkFunction, checkOptions } from "./options.js";
import type { Retrier } from "./retry.js";
import { Semaphores } from "./semaphore.js";
import { Session } from "./session.js";
import { Transaction } from "./transaction.js";
import type * as types from "./types.js";
import { after, ignore, now, onAbort, type Scope, sleep, within } from "./wait.js";
import { type Entry, recheckMs, retryMs, WaitQueue } from "./wait-queue.js";
import { closable } from "./watch.js";
import type * as wire from "./wire.js";

// The lock's next user also deletes its ticket key, so the caller does not wait long for that.
const cleanUpMs = 1000;

/** A lock or leadership that is held. */
class Holder implements types.Lock, types.Leadership {
  readonly #queue: WaitQueue;
  readonly #entry: Entry;

  constructor(
    queue: WaitQueue,
    entry: Entry,
    readonly session: Session,
  ) {
    this.#queue = queue;
    this.#entry = entry;
  }

  get token(): bigint {
    return this.#entry.ticket;
  }

  get term(): bigint {
    return this.#entry.ticket;
  }

  get signal(): AbortSignal {
    return this.session.signal;
  }

  // A property, so that it can be taken out of its object.
  readonly check = (tx: types.Transaction): Promise<void> => {
    if (!(tx instanceof Transaction)) {
      throw new InvalidArgument(
        `check was given what is ${describe(tx)}, and would check nothing: pass the tx of transact`,
      );
    }
    const checked = tx.attempt.track(async () => {
      try {
        await this.#check(tx);
      } catch (error) {
        tx.attempt.failedCheck = { error };
        throw error;
      }
    });
    checked.catch(ignore); // the transaction reports it
    return checked;
  };

  async #check(tx: Transaction): Promise<void> {
    if (await tx.get(keyBytes(this.#entry.key))) return;
    if (!this.session.ended.aborted && this.#queue.timeOf(tx.attempt.version) <= this.token) {
      throw new SessionEnded("the transaction is older than the lock: take the lock first");
    }
    throw this.#queue.lost();
  }
}

/** Runs the locks and elections of a client. */
export class Locks {
  // Only one call for each name takes a session, a ticket and a watch. The others wait here.
  readonly #local = new Semaphores(1);

  constructor(private readonly retrier: Retrier) {}

  queue(name: types.Data, isLock: boolean): WaitQueue {
    return new WaitQueue(this.retrier, toKey(name, "the name"), isLock);
  }

  async hold<T>(
    queue: WaitQueue,
    data: types.Data,
    run: (holder: Holder) => T | PromiseLike<T>,
    options: types.LockOptions,
  ): Promise<T> {
    const value = Buffer.from(toBuffer(data, "the value"));
    checkFunction(run);
    checkOptions(options, accepted.lock);
    const { transport } = this.retrier.keeper;
    const scope = within(transport.closed, options.signal);
    const deadline = now() + (options.waitMs ?? Infinity);
    const release = await this.#local.acquire(queue.key, scope, () => deadline);
    if (!release) throw queue.busy();
    const label = keyBytes(queue.name.slice(0, 40)).toString();
    const settings = {
      ttlMs: options.ttlMs,
      name: `${queue.isLock ? "lock" : "election"} ${label}`,
    };
    const tickets = { taken: false };
    try {
      return await Session.run(transport, scope, settings, async (session) => {
        const waiting = [...scope, session.ended];
        tickets.taken = true; // even a commit that fails may be applied
        const entry = await queue.join(waiting, session, value, deadline);
        await queue.awaitTurn(waiting, entry, deadline);
        session.signal.throwIfAborted();
        // A function that has lost the lock must not keep it from the client's other calls.
        const unlisten = onAbort([session.ended], () => release());
        try {
          return await run(new Holder(queue, entry, session));
        } finally {
          unlisten();
        }
      });
    } finally {
      if (tickets.taken && queue.isLock) await cleanUp(queue, transport.closed);
      release();
    }
  }
}

async function cleanUp(queue: WaitQueue, scope: Scope): Promise<void> {
  const timeout = new AbortController();
  const timer = after(cleanUpMs, () => timeout.abort());
  await queue.cleanUp([...scope, timeout.signal]).catch(ignore);
  timer.cancel();
}

export class Election implements types.Election {
  readonly #locks: Locks;
  readonly #queue: WaitQueue;

  constructor(locks: Locks, name: types.Data) {
    this.#locks = locks;
    this.#queue = locks.queue(name, false);
  }

  campaign<T>(
    value: types.Data,
    run: (leadership: types.Leadership) => T | PromiseLike<T>,
    options: types.LockOptions = {},
  ): Promise<T> {
    return this.#locks.hold(this.#queue, value, run, options);
  }

  async leader(options: types.CallOptions = {}): Promise<types.Leader | undefined> {
    const { row } = await this.#queue.head(this.#scopeOf(options));
    return row && this.#leaderOf(row);
  }

  observe(options: types.CallOptions = {}): AsyncIterableIterator<types.Leader> {
    const { transport } = this.#queue.retrier.keeper;
    return closable(transport, this.#scopeOf(options), (scope) => this.#observe(scope));
  }

  async *#observe(scope: Scope): AsyncGenerator<types.Leader, never> {
    for (let [term, started] = [0n, false]; ; started = true) {
      try {
        const { row, span, position } = await this.#queue.head(scope);
        const leader = row && this.#leaderOf(row);
        // The term falls if a cluster that takes over has lost the last election.
        if (leader && leader.term !== term) {
          term = leader.term;
          yield leader;
        } else {
          await this.#queue.awaitChange(scope, span, position, recheckMs);
        }
      } catch (error) {
        if (!started || !(error instanceof Unavailable)) throw error;
        await sleep(scope, retryMs);
      }
    }
  }

  #scopeOf(options: types.CallOptions): Scope {
    checkOptions(options, accepted.call);
    return within(this.#queue.retrier.keeper.transport.closed, options.signal);
  }

  #leaderOf(waiter: wire.Row): types.Leader {
    const row = decodeRow(waiter);
    return { term: this.#queue.ticketOf(waiter), value: row.value, text: () => row.text() };
  }
}
