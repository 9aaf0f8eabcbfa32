// The client's calls.

import { Attempt } from "./attempt.js";
import { environment } from "./credentials.js";
import { decodeRow, type Key, toKey, toKeys, toSpan } from "./data.js";
import { deleteRange } from "./delete-range.js";
import { FlotillaError, InvalidArgument, OutcomeUnknown } from "./errors.js";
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
import { decodePosition } from "./position.js";
import { Progress } from "./progress.js";
import { Retrier } from "./retry.js";
import { Route } from "./route.js";
import { Session } from "./session.js";
import { Keeper, maxRows, Snapshot } from "./snapshot.js";
import { usualPort } from "./targets.js";
import { iterate, View } from "./transaction.js";
import { type Context, Transport } from "./transport.js";
import type * as types from "./types.js";
import type { CallOptions, Conditions, Data, JsonRow, SnapshotOptions } from "./types.js";
import { isAborted, throwIfAborted, within } from "./wait.js";
import { closable, watch } from "./watch.js";
import { WriteOrder } from "./write-order.js";

declare global {
  // A program's own settings may have neither the types of Node.js nor the library that has this.
  interface SymbolConstructor {
    readonly asyncDispose: unique symbol;
  }
}

const defaultEndpoint = `127.0.0.1:${usualPort}`; // the first node of "make cluster"

/**
 * A client of one cluster. Create one for the process, and share it. It connects when it is first
 * used, fails over between nodes, sends concurrent calls in batches, and applies each write at most
 * once. While it is idle, it does not keep the process alive.
 *
 * Overlapping calls are not ordered, so await a write before a call that depends on it. The guide
 * describes the exception: overlapping writes leave a key as if they had run in call order.
 */
export class Client {
  readonly #transport: Transport;
  readonly #keeper: Keeper;
  readonly #retrier: Retrier;
  readonly #locks: Locks;
  readonly #order: WriteOrder;

  /**
   * @param endpoints The nodes' `--api` addresses, as an array or separated by commas. Without
   * any argument, they are `$FLOTILLA_API_ENDPOINTS`, or else `127.0.0.1:7241`.
   */
  constructor(...given: [endpoints?: string | readonly string[], options?: types.ClientOptions]) {
    const [endpoints, options = {}] =
      given.length > 0 ? given : [environment("FLOTILLA_API_ENDPOINTS") ?? defaultEndpoint];
    checkOptions(options, accepted.client);
    this.#transport = new Transport(new Route(endpoints, options));
    this.#keeper = new Keeper(this.#transport);
    this.#retrier = new Retrier(this.#keeper);
    this.#locks = new Locks(this.#retrier);
    this.#order = new WriteOrder(this.#transport);
  }

  /**
   * Fails the calls in progress, and ends the watches. Sessions and locks end after their TTL. To
   * let the calls finish, use `quit`.
   */
  close(): void {
    this.#transport.close();
  }

  /**
   * Waits for the calls in progress, and then closes the client. The functions of transactions,
   * views, sessions and locks get `timeoutMs` to return, and new calls are accepted only while one
   * of them runs. If the signal aborts, the client closes at once.
   */
  async quit(options: CallOptions = {}): Promise<void> {
    checkOptions(options, accepted.call);
    const { closed, drain, route } = this.#transport;
    try {
      await drain.wait(within(closed, options.signal), route.timeoutMs);
    } catch (error) {
      if (!isAborted(closed)) throw error;
    } finally {
      this.close();
    }
  }

  /** Calls `quit`, for `await using`. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.quit();
  }

  /** Returns a key's row, or undefined if the key does not exist. */
  async get(key: Data, options: SnapshotOptions = {}): Promise<JsonRow | undefined> {
    return (await this.#get([toKey(key)], options))[0];
  }

  /** Returns the rows of several keys, from one snapshot. */
  async getMany(
    keys: Iterable<Data>,
    options: SnapshotOptions = {},
  ): Promise<(JsonRow | undefined)[]> {
    return this.#get(toKeys(keys), options);
  }

  /**
   * Iterates in order over the keys with a prefix, from one snapshot. Pages are fetched as the loop
   * needs them. The snapshot is kept while the loop takes a row at least every ten minutes.
   */
  scan(prefix: Data, options: types.ScanOptions & SnapshotOptions = {}): types.Scan {
    checkOptions(options, accepted.scan);
    const [context, snapshot] = [
      this.#contextOf(options),
      new Snapshot(this.#keeper, options.snapshot),
    ];
    const rows = iterate(prefix, options, (scan) => snapshot.scan(context, scan));
    return Object.defineProperty(rows, "position", { get: () => snapshot.position }) as types.Scan;
  }

  /** Stores a value, and returns its version. */
  async put(key: Data, value: Data, options: types.Lifetime & Conditions = {}): Promise<bigint> {
    checkOptions(options, accepted.put);
    const k = toKey(key);
    const request = commitOf(putOf(k, value, options), options);
    return this.#order.commit(this.#contextOf(options), k, request);
  }

  /** Deletes a key, which need not exist, and returns the version of the deletion. */
  async delete(key: Data, options: types.DeleteOptions & Conditions = {}): Promise<bigint> {
    checkOptions(options, accepted.delete);
    const k = toKey(key);
    return this.#order.commit(this.#contextOf(options), k, commitOf(deleteOf(k, options), options));
  }

  /**
   * Adds to a decimal integer. A missing key counts as 0.
   *
   * @returns The version of the write, **not the sum**. For that, use {@link increment}.
   */
  async add(
    key: Data,
    delta: bigint | number,
    options: types.AddOptions & CallOptions = {},
  ): Promise<bigint> {
    checkOptions(options, accepted.add);
    const k = toKey(key);
    return this.#order.commit(this.#contextOf(options), k, { writes: [addOf(k, delta, options)] });
  }

  /**
   * Adds like {@link add}, and returns the sum just after this addition. That takes a second
   * request, and the permission to read the key. The default delta is 1.
   */
  async increment(
    key: Data,
    ...rest: [delta?: bigint | number, options?: types.AddOptions & CallOptions]
  ): Promise<bigint> {
    const [delta, options = {}] = rest.length > 0 ? rest : [1]; // an undefined delta is an error
    checkOptions(options, accepted.add);
    const [context, k] = [this.#contextOf(options), toKey(key)];
    const request = { writes: [addOf(k, delta, options)] };
    const version = await this.#order.commit(context, k, request, true);
    try {
      const [row] = await new Snapshot(this.#keeper, version).rows(context, [k]);
      if (!row) throw new FlotillaError("the key has expired");
      return BigInt(decodeRow(row).text());
    } catch (cause) {
      if (!(cause instanceof FlotillaError)) throw cause;
      const message = `the addition was applied, but its sum cannot be read: ${cause.message}`;
      throw new OutcomeUnknown(message, { cause });
    }
  }

  /**
   * Deletes a prefix, or a part of it whose two sides are given. It is not atomic, and outlasts the
   * timeout while it makes progress. The result is the number of deleted keys.
   */
  async deleteRange(prefix: Data, ...rest: [options?: types.DeleteRangeOptions]): Promise<number> {
    const span = spanToDelete(prefix, rest);
    return span ? deleteRange(this.#transport, this.#contextOf(rest[0] ?? {}), span) : 0;
  }

  /**
   * Runs a function as a strictly serializable transaction, and returns its result. After a
   * conflict it runs again, so it must have no other side effects. If it throws, nothing is
   * written. Only calls through `tx` belong to the transaction.
   */
  async transact<T>(
    run: (tx: types.Transaction<JsonRow>) => T | PromiseLike<T>,
    options: CallOptions = {},
  ): Promise<T> {
    checkFunction(run);
    checkOptions(options, accepted.call);
    return this.#host(() => this.#retrier.transact(this.#contextOf(options).scope, run));
  }

  /** Like {@link transact}, but also returns the version, for `ifVersion` or `snapshot`. */
  async transactWithVersion<T>(
    run: (tx: types.Transaction<JsonRow>) => T | PromiseLike<T>,
    options: CallOptions = {},
  ): Promise<types.Committed<T>> {
    checkFunction(run);
    checkOptions(options, accepted.call);
    const context = this.#contextOf(options);
    const [result, attempt] = await this.#host(() =>
      this.#retrier.transact(
        context.scope,
        async (tx) => [checkResult(await run(tx)), tx.attempt] as const,
      ),
    );
    const version =
      attempt.committed ||
      attempt.version ||
      BigInt((await this.#transport.read(context, {})).message.snapshot);
    return { result, version };
  }

  /**
   * Runs a function once, with reads from one snapshot. The snapshot has every write that was
   * acknowledged before the call, and no writer is delayed.
   */
  async view<T>(
    run: (view: types.View) => T | PromiseLike<T>,
    options: SnapshotOptions = {},
  ): Promise<T> {
    checkFunction(run);
    checkOptions(options, accepted.get);
    const attempt = new Attempt(this.#keeper, this.#contextOf(options), options.snapshot);
    attempt.ofView = true;
    try {
      throwIfAborted(attempt.context.scope);
      return checkResult(await this.#host(async () => run(new View(attempt))));
    } finally {
      attempt.end();
    }
  }

  /**
   * Yields every change to the keys with a prefix, once and in order. It starts with the loop, and
   * resumes after any failure of a node. Leaving the loop or closing the client ends it.
   */
  watch(prefix: Data, options: types.WatchOptions = {}): types.Watch {
    checkOptions(options, accepted.watch);
    const span = toSpan(prefix, options);
    if (!span) throw new InvalidArgument("the watch can have no keys: start must be below end");
    const { after, afterVersion = 0n, progress: all = false } = options;
    if (after && afterVersion) throw new InvalidArgument("give only one of after and afterVersion");
    const from = after
      ? decodePosition(after)
      : { version: afterVersion, cluster: this.#transport.route.origin(afterVersion) };
    const { scope } = this.#contextOf(options);
    const progress = new Progress(this.#transport, span, from);
    const batches = closable(this.#transport, scope, (scope) =>
      progress.select(watch(this.#transport, scope, span, from, progress), all),
    );
    const method =
      (name: "request" | "wait") =>
      async (given: types.ProgressOptions = {}): Promise<bigint> => {
        checkOptions(given, accepted.progress);
        return progress[name](within(scope, given.signal), given.version ?? 0n);
      };
    return Object.assign(batches, {
      requestProgress: method("request"),
      waitForProgress: method("wait"),
    });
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
    const { scope } = this.#contextOf(options);
    return this.#host(() => Session.run(this.#transport, scope, options, run));
  }

  /**
   * Waits for a lock, and holds it until the function returns. If it was lost by then, the call
   * fails with `SessionEnded`. It is not reentrant. A paused process can lose it without noticing,
   * so guard writes with `lock.check` or `lock.token`.
   */
  async withLock<T>(
    name: Data,
    run: (lock: types.Lock) => T | PromiseLike<T>,
    options: types.LockOptions = {},
  ): Promise<T> {
    return this.#host(() => this.#locks.hold(this.#locks.queue(name, true), "", run, options));
  }

  /** Returns the election with a name. */
  election(name: Data): types.Election {
    const election = new Election(this.#locks, name);
    const campaign = election.campaign.bind(election);
    election.campaign = (value, run, options) => this.#host(() => campaign(value, run, options));
    return election;
  }

  #host<T>(run: () => Promise<T>): Promise<T> {
    return this.#transport.drain.host(run);
  }

  async #get(keys: Key[], options: SnapshotOptions): Promise<(JsonRow | undefined)[]> {
    checkOptions(options, accepted.get);
    const snapshot = new Snapshot(this.#keeper, options.snapshot);
    snapshot.ofView = keys.length > maxRows; // a node checks only the keys of the first request
    const rows = await snapshot.rows(this.#contextOf(options), keys);
    return rows.map((row) => row && decodeRow(row));
  }

  #contextOf({ signal }: CallOptions): Context {
    const { closed, drain } = this.#transport;
    return { scope: drain.admit(within(closed, signal)) };
  }
}
