// What the function of a transaction or a view gets.

import type { Attempt } from "./attempt.js";
import { decodeKey, decodeRow, type Key, toGrouping, toKey, toKeys, toSpan } from "./data.js";
import { InvalidArgument, TooLarge, Unavailable } from "./errors.js";
import * as options from "./options.js";
import { accepted, checkOptions, checkResult } from "./options.js";
import { type Deadline, Semaphore } from "./semaphore.js";
import type { ScanRequest } from "./snapshot.js";
import type { Context } from "./transport.js";
import type * as types from "./types.js";
import type { CallOptions, Data, JsonRow } from "./types.js";
import { ignore, now, type Scope, throwIfAborted, within } from "./wait.js";
import type * as wire from "./wire.js";

const maxWrites = 32_768;

/** Checks the arguments of a scan at once, and reads nothing until the first row is needed. */
export function iterate(
  prefix: Data,
  given: types.ScanOptions,
  scan: (request: ScanRequest) => AsyncIterable<wire.Row>,
): AsyncIterableIterator<JsonRow> {
  const grouping = toGrouping(prefix, given);
  const span = toSpan(prefix, given, given, grouping);
  const { limit = Infinity, reverse, keysOnly } = given;
  return (async function* () {
    if (!span) return;
    for await (const row of scan({ span, limit, reverse, keysOnly, grouping }))
      yield decodeRow(row);
  })();
}

export class Reader implements types.Reader<JsonRow> {
  /** @param checked The reads enter the read set. */
  constructor(
    readonly attempt: Attempt,
    private readonly checked: boolean,
    protected readonly scope: Scope = attempt.context.scope,
  ) {}

  get snapshot(): bigint | undefined {
    return this.attempt.version || undefined;
  }

  get(key: Data, given: CallOptions = {}): Promise<JsonRow | undefined> {
    return this.attempt.track(async () => (await this.#get([toKey(key)], given))[0]);
  }

  getMany(keys: Iterable<Data>, given: CallOptions = {}): Promise<(JsonRow | undefined)[]> {
    return this.attempt.track(async () => this.#get(toKeys(keys), given));
  }

  scan(prefix: Data, given: types.ScanOptions = {}): AsyncIterableIterator<JsonRow> {
    checkOptions(given, accepted.txScan);
    const context = this.contextOf(given);
    const rows = iterate(prefix, given, (scan) => this.attempt.merge(context, scan, this.checked));
    // A step that is not awaited must not become an unhandled rejection. A generator that has failed
    // looks finished, so the later steps repeat the error.
    const next = rows.next.bind(rows);
    let failure: { error: unknown } | undefined;
    const check = (result: IteratorResult<JsonRow>): IteratorResult<JsonRow> => {
      if (failure) throw failure.error;
      return result;
    };
    const fail = (error: unknown): never => {
      failure = { error };
      throw error;
    };
    rows.next = () => {
      const step = next().then(check, fail);
      step.catch(ignore);
      return step;
    };
    return rows;
  }

  async #get(keys: Key[], given: CallOptions): Promise<(JsonRow | undefined)[]> {
    checkOptions(given, accepted.call);
    const context = this.contextOf(given);
    throwIfAborted(context.scope);
    const rows = await this.attempt.get(context, keys, this.checked);
    return rows.map((row) => row && decodeRow(row));
  }

  protected checkOpen(): void {
    this.attempt.checkOpen();
  }

  protected contextOf({ signal }: CallOptions): Context {
    this.checkOpen();
    return { scope: within(this.scope, signal), lane: this.attempt.context.lane };
  }
}

export class View extends Reader implements types.View {
  constructor(attempt: Attempt) {
    super(attempt, false);
  }

  get position(): string {
    return this.attempt.position;
  }
}

export class Transaction extends Reader implements types.Transaction<JsonRow> {
  /** If this is a nested call: the writes to undo if it fails. */
  readonly #undo: Map<wire.Write, Key> | undefined;
  // Concurrent nested calls would overwrite each other's updates, or read unfinished ones.
  readonly #turn = new Semaphore(1);
  #nested = 0;
  #returned = false;

  constructor(
    attempt: Attempt,
    scope?: Scope,
    private readonly outer?: Transaction,
  ) {
    super(attempt, true, scope);
    this.#undo = outer && new Map();
  }

  get noConflict(): types.Reader<JsonRow> {
    return new Reader(this.attempt, false, this.scope);
  }

  put(key: Data, value: Data, given: types.Lifetime = {}): void {
    checkOptions(given, accepted.txPut);
    this.#write(toKey(key), (k) => options.putOf(k, value, given));
  }

  delete(key: Data, given: types.DeleteOptions = {}): void {
    checkOptions(given, accepted.txDelete);
    this.#write(toKey(key), (k) => options.deleteOf(k, given));
  }

  add(key: Data, delta: bigint | number, given: types.AddOptions = {}): void {
    checkOptions(given, accepted.txAdd);
    this.#write(toKey(key), (k) => options.addOf(k, delta, given));
  }

  deleteRange(prefix: Data, ...rest: [options?: types.DeleteRangeOptions]): Promise<number> {
    return this.attempt.track(async () => {
      const span = options.spanToDelete(prefix, rest);
      const context = this.contextOf(rest[0] ?? {});
      if (!span) return 0;
      const keys: Key[] = [];
      const earlier = new Set(this.attempt.writesIn(span).flatMap(([, writes]) => writes));
      const scan = { span, limit: maxWrites + 1, keysOnly: true };
      for await (const row of this.attempt.merge(context, scan, true)) {
        keys.push(decodeKey(row.key));
      }
      if (keys.length > maxWrites) {
        throw new TooLarge(
          `a transaction can delete ${maxWrites} keys: use the client's deleteRange, which is not atomic`,
        );
      }
      for (const key of keys) this.#write(key, (k) => options.deleteOf(k, {}), earlier);
      return keys.length;
    });
  }

  transact<T>(
    run: (tx: types.Transaction<JsonRow>) => T | PromiseLike<T>,
    given: CallOptions = {},
  ): Promise<T> {
    return this.attempt.track(async () => {
      options.checkFunction(run);
      checkOptions(given, accepted.call);
      const { scope } = this.contextOf(given);
      const [queuedAt, { timeoutMs, targets }] = [now(), this.attempt.keeper.transport.route];
      // The call ahead is not waiting for this one while it reads, and a read has its own timeout.
      const until: Deadline = (at) => Math.max(queuedAt, at, this.attempt.activeAt) + timeoutMs;
      this.#nested++;
      try {
        if (!(await this.#turn.acquire(scope, until))) {
          // It may be waiting for a call of the client instead.
          if (targets.failedSince(queuedAt)) {
            throw new Unavailable(
              "a nested transaction has waited too long for another, while requests to the cluster were failing: try again, and inside one, use the tx that it was given",
            );
          }
          throw new InvalidArgument(
            "a nested transaction has waited too long for another: inside one, use the tx that it was given",
          );
        }
        return await this.#join(run, scope);
      } finally {
        this.#nested--;
      }
    });
  }

  async #join<T>(
    run: (tx: types.Transaction<JsonRow>) => T | PromiseLike<T>,
    scope: Scope,
  ): Promise<T> {
    const inner = new Transaction(this.attempt, scope, this);
    try {
      this.checkOpen();
      const result = checkResult(await run(inner));
      this.checkOpen();
      throwIfAborted(scope);
      if (inner.#nested > 0) {
        throw new InvalidArgument(
          "a nested transaction has returned while one inside it was running: await every call",
        );
      }
      for (const [write, key] of inner.#undo ?? []) this.#undo?.set(write, key);
      return result;
    } catch (error) {
      // Its reads stay in the read set, because it has acted on them.
      const { writes } = this.attempt;
      for (const key of new Set(inner.#undo?.values())) {
        writes.set(key, writes.get(key)?.filter((write) => !inner.#undo?.has(write)) ?? []);
      }
      throw error;
    } finally {
      inner.#returned = true;
      this.#turn.release(true);
    }
  }

  protected override checkOpen(): void {
    if (this.#returned) {
      throw new InvalidArgument(
        "the nested transaction has ended: use it only inside its function, and await every call",
      );
    }
    if (this.outer) this.outer.checkOpen();
    else super.checkOpen();
  }

  /** With `earlier`, the write goes before all others, which were made while its call waited. */
  #write(key: Key, build: (key: Key) => wire.Write, earlier?: Set<wire.Write>): void {
    this.checkOpen();
    const write = build(key);
    const writes = this.attempt.writes.get(key) ?? [];
    const index = earlier ? writes.findLastIndex((each) => earlier.has(each)) + 1 : writes.length;
    writes.splice(index, 0, write);
    this.attempt.writes.set(key, writes);
    this.#undo?.set(write, key);
  }
}
