// The options and results of the public calls. An option whose type lacks `undefined` must be
// omitted or have a value.

/** A key or value. A string is stored as UTF-8. */
export type Data = string | Uint8Array;

/** The contents of a PEM file. A function is called again after a connection has failed. */
export type Pem = Data | (() => Data);

export interface ClientOptions {
  /** How long a call keeps trying. The default is 30,000. */
  timeoutMs?: number | undefined;
  /** The cluster's `ca.crt`. It turns on TLS, as do `token`, `cert` and `https://`. */
  ca?: Pem | undefined;
  /** The default is `$FLOTILLA_TOKEN`, unless there is a `cert`. `undefined` does not select it. */
  token?: string | undefined;
  /** A client certificate. */
  cert?: Pem | undefined;
  /** The certificate's private key. */
  key?: Pem | undefined;
  /** Receives a line for each failure that the client handles by itself. */
  log?: ((message: string) => void) | undefined;
}

export interface CallOptions {
  /** Rejects the call with the signal's reason. An aborted write may still be applied, once. */
  signal?: AbortSignal | undefined;
}

export interface SnapshotOptions extends CallOptions {
  /** Reads the data as of this version, instead of the present. */
  snapshot?: bigint;
}

/** Narrows a prefix. A bound is a full key, so it begins with the prefix. */
export interface Bounds extends CallOptions {
  /** The lowest key. */
  start?: Data;
  /** The key at which the span ends, which is not part of it. */
  end?: Data;
}

export interface ScanOptions extends Bounds {
  /** Continues after the row with this key, in the direction of the scan. */
  after?: Data | undefined;
  /**
   * Lists keys like directories. Those that have the delimiter after the prefix become one row with
   * `isPrefix` for each common prefix, which ends with the first such delimiter.
   */
  delimiter?: Data | undefined;
  limit?: number | undefined;
  reverse?: boolean | undefined;
  /** Leaves the values empty. */
  keysOnly?: boolean | undefined;
}

/** Give no side, or both: `start` or `fromStart`, and `end` or `toEnd`. */
export interface DeleteRangeOptions extends Bounds {
  /** Deletes from the start of the prefix. */
  fromStart?: boolean | undefined;
  /** Deletes to the end of the prefix. */
  toEnd?: boolean | undefined;
  /** Must be true to delete every key, with an empty prefix and no bounds. */
  allKeys?: boolean | undefined;
}

export interface WatchOptions extends Bounds {
  /**
   * Continues from the `position` of a batch, a scan or a view of these keys. The default is the
   * start of the loop.
   */
  after?: string;
  /**
   * Reads the history: the changes with a higher version. Versions of unrelated writes are not in
   * the order of real time, so use `after` to follow on from a read.
   */
  afterVersion?: bigint;
  /** Also yields batches without events: one at the start, and one every few seconds. */
  progress?: boolean | undefined;
}

/** If one of these does not hold, the write fails with `ConditionFailed`. */
export interface Conditions extends CallOptions {
  ifExists?: boolean;
  /** 0n stands for a key that does not exist. */
  ifVersion?: bigint;
  ifValue?: Data;
}

export interface AddOptions {
  /** The key expires after this long, unless it already has an expiry. */
  ttlMs?: number;
}

export interface DeleteOptions {
  /** The session that the key was put with. Otherwise the key still counts toward its 2,047. */
  session?: Session;
}

/** Give at most one of these. Without any, the value never expires. */
export interface Lifetime {
  ttlMs?: number;
  /** The value expires when the one that it replaces would have. */
  keepTtl?: boolean;
  /** The key is deleted when this session ends. */
  session?: Session;
}

export interface SessionOptions extends CallOptions {
  /** How long the session outlives its process: from 1,000 to a day. The default is 10,000. */
  ttlMs?: number | undefined;
  /** Shown by `flotilla session ls`. */
  name?: string | undefined;
}

export interface LockOptions extends CallOptions {
  /** How long a dead holder keeps it: from 1,000 to a day. The default is 10,000. */
  ttlMs?: number | undefined;
  /** Fails with `LockBusy` if someone else holds it for this long. The default is no limit. */
  waitMs?: number | undefined;
}

/** A live process. */
export interface Session {
  readonly id: bigint;
  /** Aborts when the session may have ended, or with the signal of the call that started it. */
  readonly signal: AbortSignal;
}

/** A key and its value. Each has an `ArrayBuffer` of its own, of exactly its size. */
export interface Row {
  readonly key: Uint8Array;
  readonly value: Uint8Array;
  /** The version of the write that stored the value, or 0n for a transaction's own write. */
  readonly version: bigint;
  readonly expires: Date | undefined;
  /** Set if the row is a common prefix of a scan with a `delimiter`. It then has only a key. */
  readonly isPrefix?: boolean;
  /** Decodes the value as UTF-8. */
  text(): string;
  /** Decodes the key as UTF-8. */
  keyText(): string;
}

/** The rows that the client returns. Programs implement `Row` in stubs, so that cannot grow. */
export interface JsonRow extends Row {
  /** Parses the value as JSON, or throws a `SyntaxError`. The type is not checked. */
  // eslint-disable-next-line @typescript-eslint/no-unnecessary-type-parameters
  json<T = unknown>(): T;
}

/** A change to a key. */
export interface WatchEvent extends Row {
  /** The key was deleted or has expired. The value is then empty. */
  readonly deleted: boolean;
}

/** All changes of one or more versions, in order. */
export interface WatchBatch<R extends Row = Row> {
  readonly events: (WatchEvent & R)[];
  /** The watch has yielded every change up to this version. */
  readonly version: bigint;
  /** An opaque string. A new watch can resume `after` it, also in another process. */
  readonly position: string;
}

export interface ProgressOptions extends CallOptions {
  /**
   * The version to reach, such as that of a write. The default is the present: every write to the
   * watched keys that was acknowledged before the call.
   */
  version?: bigint;
}

/** The batches of a watch. */
export interface Watch extends AsyncIterableIterator<WatchBatch<JsonRow>> {
  /**
   * Makes the watch yield a batch, perhaps without events, at or above a version, and returns that
   * version. Concurrent calls share their requests.
   */
  requestProgress(options?: ProgressOptions): Promise<bigint>;
  /**
   * Like `requestProgress`, but also waits until the loop has come back from that batch. What the
   * loop maintains is then up to date. Call it outside the loop. It fails with `Unavailable` after
   * the client's timeout, or if the watch has ended.
   */
  waitForProgress(options?: ProgressOptions): Promise<bigint>;
}

/** The rows of a scan. */
export interface Scan extends AsyncIterableIterator<JsonRow> {
  /**
   * A watch `after` it yields the changes to what the scan has read. It throws until the loop has
   * reached the end of the span.
   */
  readonly position: string;
}

/** Reads from one snapshot. It is valid only until its function returns. */
export interface Reader<R extends Row = Row> {
  /** The version that is read, or undefined before the first read has chosen it. */
  readonly snapshot: bigint | undefined;
  get(key: Data, options?: CallOptions): Promise<R | undefined>;
  getMany(keys: Iterable<Data>, options?: CallOptions): Promise<(R | undefined)[]>;
  /** In a transaction, only the part that the loop consumes can cause a conflict. */
  scan(prefix: Data, options?: ScanOptions): AsyncIterableIterator<R>;
}

/** What the function of `view` gets. */
export interface View extends Reader<JsonRow> {
  /** A watch `after` it yields the changes to what the view has read. It throws before any read. */
  readonly position: string;
}

/** One attempt of a transaction. Reads see its writes, which are buffered and need no `await`. */
export interface Transaction<R extends Row = Row> extends Reader<R> {
  /** Reads that never cause a retry. What they return may have changed by the commit. */
  readonly noConflict: Reader<R>;
  put(key: Data, value: Data, options?: Lifetime): void;
  delete(key: Data, options?: DeleteOptions): void;
  /** Additions do not conflict, unless the transaction also reads the key. */
  add(key: Data, delta: bigint | number, options?: AddOptions): void;
  /** Deletes up to 32,768 keys at the commit, and returns their number. */
  deleteRange(prefix: Data, options?: DeleteRangeOptions): Promise<number>;
  /**
   * Runs a function as a part of this transaction. If it throws, the writes through its own `tx`
   * are undone. Concurrent calls run one at a time.
   */
  transact<T>(run: (tx: Transaction<R>) => T | PromiseLike<T>, options?: CallOptions): Promise<T>;
}

/** The outcome of `transactWithVersion`. */
export interface Committed<T> {
  /** What the function has returned. */
  readonly result: T;
  /** The version of the writes. Without any, it is a snapshot at which the reads hold. */
  readonly version: bigint;
}

/** What a lock and a leadership have in common. */
export interface Holder {
  /** Aborts when it may have been lost, or with the signal of the call that acquired it. */
  readonly signal: AbortSignal;
  /** Keys that are put with this session are deleted with the release. */
  readonly session: Session;
  /** Makes a transaction commit only while this is held. Otherwise it fails with `SessionEnded`. */
  check(tx: Transaction): Promise<void>;
}

export interface Lock extends Holder {
  /** The fencing token, which is higher than that of every earlier holder. */
  readonly token: bigint;
}

export interface Leadership extends Holder {
  /** The fencing token, which is higher than that of every earlier leader. */
  readonly term: bigint;
}

export interface Leader {
  readonly term: bigint;
  /** The value with which it has campaigned. */
  readonly value: Uint8Array;
  /** Decodes the value as UTF-8. */
  text(): string;
}

export interface Election {
  /**
   * Waits to become the leader, publishes a value, and leads until the function returns. If the
   * leadership was lost by then, the call fails with `SessionEnded`.
   */
  campaign<T>(
    value: Data,
    run: (leadership: Leadership) => T | PromiseLike<T>,
    options?: LockOptions,
  ): Promise<T>;
  leader(options?: CallOptions): Promise<Leader | undefined>;
  /** Yields the current leader and each new one. Very short terms may be skipped. */
  observe(options?: CallOptions): AsyncIterableIterator<Leader>;
}
