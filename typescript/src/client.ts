// The client's calls.

import { Attempt } from "./attempt.js";
import { environment } from "./credentials.js";
import { decodeRow, type Key, toKey, toKeys, toSpan } from "./data.js";
import { deleteRange } from "./delete-range.js";
import { InvalidArgument } from "./errors.js";
import { Election, Locks } from "./lock.js";
import {
  accepted,
  addOf,
  checkFunction,
  checkOptions,
  checkResult,
  commitOf,
  deleteOf,
  putOf,
  spanToDelete,
} from "./options.js";
import { Retrier } from "./retry.js";
import { Route } from "./route.js";
import { Session } from "./session.js";
import { Keeper, Snapshot } from "./snapshot.js";
import { iterate, Reader } from "./transaction.js";
import { type Context, Transport } from "./transport.js";
import type * as types from "./types.js";
import type { CallOptions, Conditions, Data, Row, SnapshotOptions } from "./types.js";
import { throwIfAborted, within } from "./wait.js";
import { closable, watch } from "./watch.js";

const defaultEndpoint = "127.0.0.1:7241"; // the first node of "make cluster"

/**
 * A client of one cluster. Create one for the process, and share it. It connects when it is first
 * used, fails over between nodes, sends concurrent calls in batches, and applies each write at most
 * once. While it is idle, it does not keep the process alive.
 */
export class Client {
  readonly #transport: Transport;
  readonly #keeper: Keeper;
  readonly #retrier: Retrier;
  readonly #locks: Locks;

  /**
   * @param endpoints The nodes' `--api` addresses, as an array or separated by commas. The default
   * is `$FLOTILLA_API_ENDPOINTS`, or else `127.0.0.1:7241`.
   */
  constructor(endpoints?: string | readonly string[], options: types.ClientOptions = {}) {
    checkOptions(options, accepted.client);
    endpoints ??= environment("FLOTILLA_API_ENDPOINTS") || defaultEndpoint;
    this.#transport = new Transport(new Route(endpoints, options));
    this.#keeper = new Keeper(this.#transport);
    this.#retrier = new Retrier(this.#keeper);
    this.#locks = new Locks(this.#retrier);
  }

  /** Fails the calls in progress, and ends the watches. Sessions and locks end after their TTL. */
  close(): void {
    this.#transport.close();
  }

  /** Returns a key's row, or undefined if the key does not exist. */
  async get(key: Data, options: SnapshotOptions = {}): Promise<Row | undefined> {
    return (await this.#get([toKey(key)], options))[0];
  }

  /** Returns the rows of several keys, from one snapshot. */
  async getMany(keys: Iterable<Data>, options: SnapshotOptions = {}): Promise<(Row | undefined)[]> {
    return this.#get(toKeys(keys), options);
  }

  /**
   * Iterates in order over the keys with a prefix, from one snapshot. Pages are fetched as the loop
   * needs them. The snapshot is kept while the loop takes a row at least every ten minutes.
   */
  scan(
    prefix: Data,
    options: types.ScanOptions & SnapshotOptions = {},
  ): AsyncIterableIterator<Row> {
    checkOptions(options, accepted.scan);
    const [context, snapshot] = [
      this.#contextOf(options),
      new Snapshot(this.#keeper, options.snapshot),
    ];
    return iterate(prefix, options, (scan) => snapshot.scan(context, scan));
  }

  /** Stores a value, and returns its version. */
  async put(key: Data, value: Data, options: types.Lifetime & Conditions = {}): Promise<bigint> {
    checkOptions(options, accepted.put);
    const request = commitOf(putOf(toKey(key), value, options), options);
    return this.#transport.commit(this.#contextOf(options), request);
  }

  /** Deletes a key, which need not exist, and returns the version of the deletion. */
  async delete(key: Data, options: types.DeleteOptions & Conditions = {}): Promise<bigint> {
    checkOptions(options, accepted.delete);
    const request = commitOf(deleteOf(toKey(key), options), options);
    return this.#transport.commit(this.#contextOf(options), request);
  }

  /**
   * Adds to a decimal integer. A missing key counts as 0. The result is a version, and not the sum:
   * a `get` with that `snapshot` returns the sum.
   */
  async add(
    key: Data,
    delta: bigint | number,
    options: types.AddOptions & CallOptions = {},
  ): Promise<bigint> {
    checkOptions(options, accepted.add);
    const writes = [addOf(toKey(key), delta, options)];
    return this.#transport.commit(this.#contextOf(options), { writes });
  }

  /**
   * Deletes the keys that `scan` would return. It is not atomic, and outlasts the timeout while it
   * makes progress. The result is the number of keys that its last attempt has deleted.
   */
  async deleteRange(prefix: Data, options: types.DeleteRangeOptions = {}): Promise<number> {
    const span = spanToDelete(prefix, options);
    return span ? deleteRange(this.#transport, this.#contextOf(options), span) : 0;
  }

  /**
   * Runs a function as a strictly serializable transaction, and returns its result. After a
   * conflict it runs again, so it must have no other side effects. If it throws, nothing is
   * written. Only calls through `tx` belong to the transaction.
   */
  async transact<T>(
    run: (tx: types.Transaction) => T | PromiseLike<T>,
    options: CallOptions = {},
  ): Promise<T> {
    checkFunction(run);
    checkOptions(options, accepted.call);
    return this.#retrier.transact(this.#contextOf(options).scope, run);
  }

  /**
   * Runs a function once, with reads from one snapshot. It never delays a writer. After its first
   * read, it may miss a write that was acknowledged just before the call.
   */
  async view<T>(
    run: (view: types.Reader) => T | PromiseLike<T>,
    options: SnapshotOptions = {},
  ): Promise<T> {
    checkFunction(run);
    checkOptions(options, accepted.get);
    const attempt = new Attempt(this.#keeper, this.#contextOf(options), options.snapshot);
    try {
      throwIfAborted(attempt.context.scope);
      return checkResult(await run(new Reader(attempt, false)));
    } finally {
      attempt.end();
    }
  }

  /**
   * Yields every change to the keys with a prefix, once and in order. It starts with the loop, and
   * resumes after any failure of a node. Leaving the loop or closing the client ends it.
   */
  watch(prefix: Data, options: types.WatchOptions = {}): AsyncIterableIterator<types.WatchBatch> {
    checkOptions(options, accepted.watch);
    const span = toSpan(prefix, options);
    if (!span) throw new InvalidArgument("the watch can have no keys: start must be below end");
    const { after: version = 0n, progress = false } = options;
    const cluster =
      version && options.cluster ? options.cluster : this.#transport.route.origin(version);
    return closable(
      this.#transport,
      this.#contextOf(options).scope,
      (scope) => watch(this.#transport, scope, span, { version, cluster }),
      (batch) => progress || batch.events.length > 0,
    );
  }

  /**
   * Keeps a session alive until the function returns. Keys that were put with it are then deleted.
   */
  async withSession<T>(
    run: (session: types.Session) => T | PromiseLike<T>,
    options: types.SessionOptions = {},
  ): Promise<T> {
    checkFunction(run);
    checkOptions(options, accepted.session);
    return Session.run(this.#transport, this.#contextOf(options).scope, options, run);
  }

  /**
   * Waits for a lock, and holds it until the function returns. It is not reentrant. A paused
   * process can lose it without noticing, so guard writes with `lock.check` or `lock.token`.
   */
  async withLock<T>(
    name: Data,
    run: (lock: types.Lock) => T | PromiseLike<T>,
    options: types.LockOptions = {},
  ): Promise<T> {
    return this.#locks.hold(this.#locks.queue(name, true), "", run, options);
  }

  /** Returns the election with a name, which no lock may have. */
  election(name: Data): types.Election {
    return new Election(this.#locks, name);
  }

  async #get(keys: Key[], options: SnapshotOptions): Promise<(Row | undefined)[]> {
    checkOptions(options, accepted.get);
    const snapshot = new Snapshot(this.#keeper, options.snapshot);
    const rows = await snapshot.rows(this.#contextOf(options), keys);
    return rows.map((row) => row && decodeRow(row));
  }

  #contextOf({ signal }: CallOptions): Context {
    return { scope: within(this.#transport.closed, signal) };
  }
}
