// Locks and elections.

import { Buffer } from "node:buffer";

import { decodeRow, describe, keyBytes, quote, spanOfKey, toBuffer, toKey } from "./data.js";
import { InvalidArgument, SessionEnded, Unavailable } from "./errors.js";
import { accepted, checkFunction, checkOptions, checkResult } from "./options.js";
import type { Retrier } from "./retry.js";
import { Semaphores } from "./semaphore.js";
import { Session } from "./session.js";
import { Transaction } from "./transaction.js";
import type * as types from "./types.js";
import { after, ignore, now, onAbort, type Scope, sleep, waitFor, within } from "./wait.js";
import { type Entry, recheckMs, retryMs, WaitQueue } from "./wait-queue.js";
import { closable } from "./watch.js";
import type * as wire from "./wire.js";

// The lock's next user also deletes its ticket key, so the caller does not wait long for that.
const cleanUpMs = 1000;
// Nobody else deletes an overwritten key, so the attempt goes on for long enough to fail over.
const backgroundCleanUpMs = 4000;

/** A lock or leadership that is held. */
class Holder implements types.Lock, types.Leadership {
  readonly #queue: WaitQueue;
  readonly #entry: Entry;
  readonly #session: Session;
  /** The application has taken the session, and so may have made it oversized. */
  #shared = false;
  /** A check has found that it is not held. */
  #failedCheck = false;
  /** Its own key, and perhaps the ticket key. */
  readonly #sessionKeys: number;
  declare readonly session: Session;

  constructor(queue: WaitQueue, entry: Entry, session: Session, sessionKeys: number) {
    this.#sessionKeys = sessionKeys;
    this.#queue = queue;
    this.#entry = entry;
    this.#session = session;
    Object.defineProperty(this, "session", {
      enumerable: true,
      get: (): Session => {
        this.#shared = true;
        return session;
      },
    });
  }

  get token(): bigint {
    return this.#entry.ticket;
  }

  get term(): bigint {
    return this.#entry.ticket;
  }

  get signal(): AbortSignal {
    return this.#session.signal;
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
    const [queue, entry, { attempt }] = [this.#queue, this.#entry, tx];
    // Every new waiter rewrites the ticket key, so the fence takes its place in the read set.
    const rows = await attempt.get(attempt.context, [entry.key, queue.key], false);
    attempt.spans.push(spanOfKey(entry.key), spanOfKey(queue.fence));
    if (this.#shared && queue.isAttached(entry, rows[1])) attempt.spans.push(spanOfKey(queue.key));
    if (queue.isQueued(entry, attempt, ...rows)) return;
    if (!this.#session.ended.aborted && queue.exactTimeOf(attempt.version) <= this.token) {
      throw new SessionEnded("the transaction is older than the lock: take the lock first");
    }
    this.#failedCheck ||= !this.#session.ended.aborted && attempt.version >= entry.version;
    throw this.#queue.lost();
  }

  /** Reads its keys once more if the end of its session will not tell whether they have changed. */
  static async verifyIfShared(holder: Holder): Promise<void> {
    if (!holder.#shared) return;
    const [session, timeout] = [holder.#session, new AbortController()];
    const timer = after(session.verifyMs, () => timeout.abort());
    const scope = [session.ended, timeout.signal];
    if (await holder.#queue.changedKeys(scope, session, holder.#entry)) holder.#failedCheck = true;
    timer.cancel();
  }

  /**
   * Throws if a holder whose session has ended did not hold the lock until then. The answer to the
   * session's end shows a recent loss too, without another read.
   */
  static checkHeldToEnd(holder: Holder): void {
    const { loss, overwrittenKeys = 0 } = holder.#session;
    if (loss) {
      const message = `${quote(holder.#queue.name)} was lost before its function returned: ${loss.message}`;
      throw new SessionEnded(message, { cause: loss });
    }
    // Any waiter overwrites the ticket key, and the application may have attached other keys.
    const changed = !holder.#shared && overwrittenKeys >= holder.#sessionKeys;
    if (changed || holder.#failedCheck) throw holder.#queue.lost();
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
    const tickets: { taken: boolean; entry?: Entry; session?: Session } = { taken: false };
    try {
      const { result, holder } = await Session.run(transport, scope, settings, async (session) => {
        const waiting = [...scope, session.ended];
        tickets.taken = true; // even a commit that fails may be applied
        const entry = await queue.join(waiting, session, value, deadline);
        Object.assign(tickets, { entry, session });
        const holder = new Holder(queue, entry, session, entry.attached ? 2 : 1);
        await queue.confirmAttachment(waiting, entry);
        await queue.awaitTurn(waiting, session, entry, deadline);
        session.signal.throwIfAborted();
        // A function that has lost the lock must not keep it from the client's other calls.
        const unlisten = onAbort([session.ended], () => release());
        queue.monitor(session, entry).catch(ignore);
        try {
          const result = checkResult(await run(holder));
          await Holder.verifyIfShared(holder);
          return { result, holder };
        } finally {
          unlisten();
        }
      });
      Holder.checkHeldToEnd(holder);
      return result;
    } finally {
      const { taken, entry, session } = tickets;
      const clean = session?.overwrittenKeys === 0 && (entry?.attached || !entry?.temporary);
      if (entry ? !clean : taken && queue.isLock) await cleanUp(queue, transport.closed, entry);
      release();
    }
  }
}

async function cleanUp(queue: WaitQueue, scope: Scope, entry?: Entry): Promise<void> {
  const timeout = new AbortController();
  const limit = after(backgroundCleanUpMs, () => timeout.abort());
  await waitFor<unknown>([], (done) => {
    const timer = after(cleanUpMs, () => done(undefined));
    void queue
      .cleanUp([...scope, timeout.signal], entry)
      .catch(ignore)
      .then(() => {
        limit.cancel();
        done(undefined);
      });
    return () => timer.cancel();
  });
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
