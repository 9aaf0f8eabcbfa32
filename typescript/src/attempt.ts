// One attempt of a transaction: its snapshot, read set and buffered writes. A view has one too.

import { Buffer } from "node:buffer";

import * as data from "./data.js";
import type { Key, Span } from "./data.js";
import { Conflict, InvalidArgument, VersionTooOld } from "./errors.js";
import { differ } from "./route.js";
import { Semaphore } from "./semaphore.js";
import { type Keeper, type ScanRequest, Snapshot } from "./snapshot.js";
import type { Context } from "./transport.js";
import { ignore, now } from "./wait.js";
import type { ReadRequest, Responses, Row, Write } from "./wire.js";

/** What a conflict hands to the next attempt. */
export type Retry = Conflict["retry"];

/** Returns a key's writes without those that were replaced. */
function compact(writes: Write[] = []): Write[] {
  const last = writes.findLastIndex((write) => write.add === undefined && !write.keep_ttl);
  if (last <= 0) return [...writes];
  // The commit still depends on the session of a write that is replaced.
  const attached = writes.slice(0, last).filter((write) => write.session);
  const bySession = new Map(attached.map((write) => [write.session, write]));
  return [...bySession.values(), ...writes.slice(last)];
}

/** Returns what a key holds after a transaction's writes. */
function apply(row: Row | undefined, writes: Write[], keysOnly = false): Row | undefined {
  for (const { key, put, add } of writes) {
    let value = keysOnly && (put ?? add) !== undefined ? "" : put;
    if (value === undefined && add !== undefined) {
      const text = row ? Buffer.from(row.value, "base64").toString("latin1") : "0";
      if (!/^[+-]?\d+$/.test(text)) {
        throw new InvalidArgument(
          `cannot add to ${data.quote(data.decodeKey(key))}: its value is not an integer`,
        );
      }
      value = data.encodeValue(String(BigInt(text) + BigInt(add)));
    }
    row = value === undefined ? undefined : { key, value, version: "0", expires_ms: "0" };
  }
  return row;
}

function prefixRow(key: Key): Row {
  return { key: data.encodeKey(key), value: "", version: "0", expires_ms: "0", is_prefix: true };
}

export class Attempt extends Snapshot {
  readonly keys = new Map<Key, Row | undefined>();
  readonly spans: Span[] = [];
  readonly writes = new Map<Key, Write[]>();
  /** The last error of a read. */
  readError: unknown;
  /** Keeps the attempt from committing, even if its function has caught or ignored the error. */
  failedCheck: { error: unknown } | undefined;
  /** The version of its writes, once they are committed. */
  committed = 0n;
  /** Its writes are those of a lock or election. */
  ofLock = false;
  #ended = false;
  #reads = 0;
  #readAt = now();
  #needsValidation = false;
  #tooOld: VersionTooOld | undefined;
  readonly #firstRead = new Semaphore(1);
  readonly #pending = new Set<Promise<unknown>>();

  constructor(
    keeper: Keeper,
    readonly context: Context,
    version?: bigint,
    cluster?: string,
  ) {
    super(keeper, version, cluster);
  }

  /** When a read was last in progress. */
  get activeAt(): number {
    return this.#reads > 0 ? now() : this.#readAt;
  }

  checkOpen(): void {
    if (this.#ended) {
      throw new InvalidArgument(
        "the transaction has ended: use it only inside its function, and await every call",
      );
    }
  }

  /**
   * Runs a call that the function must await. If it does not, the commit reports that, so a later
   * failure of the call must not also be an unhandled rejection.
   */
  track<T>(run: () => Promise<T>): Promise<T> {
    const call: Promise<T> = run().finally(() => this.#pending.delete(call));
    this.#pending.add(call);
    return call;
  }

  override read(
    context: Context,
    request: ReadRequest,
    maxBytes?: number,
  ): Promise<Responses["read"]> {
    return this.track(async () => {
      this.checkOpen();
      // Of concurrent reads, the first chooses the snapshot for the others.
      let first = this.version === 0n && (await this.#firstRead.acquire(context.scope));
      if (first && this.version !== 0n) {
        this.#firstRead.release();
        first = false;
      }
      this.#reads++;
      try {
        this.#needsValidation ||= this.version !== 0n; // a read without one is current by itself
        const page = await super.read(context, request, maxBytes);
        this.hasPosition = true;
        if (!this.#ended && !this.keeper.held.has(this)) this.#hold(request);
        return page;
      } catch (error) {
        if (error instanceof VersionTooOld) this.#tooOld = error;
        else this.readError = error;
        throw error;
      } finally {
        this.#reads--;
        this.#readAt = now();
        if (first) this.#firstRead.release();
      }
    });
  }

  #hold({ keys, spans }: ReadRequest): void {
    const key = data.decodeKey(keys?.[0] ?? spans?.[0]?.start ?? "");
    this.readable = data.encodeSpan(data.spanOfKey(key));
    this.keeper.hold(this);
  }

  protected override keepFor(): void {
    // The snapshot is kept until the attempt ends, since the function may still read any key.
  }

  /** Reads keys, with the writes that were made before this call. */
  async get(context: Context, keys: Key[], checked: boolean): Promise<(Row | undefined)[]> {
    const own = new Map(keys.map((key) => [key, compact(this.writes.get(key))]));
    const needsRow = (key: Key): boolean => own.get(key)?.every((write) => write.add) ?? true;
    const unread = [...own.keys()].filter((key) => !this.keys.has(key) && needsRow(key));
    const rows = await this.rows(context, unread);
    const found = checked ? this.keys : new Map<Key, Row | undefined>();
    unread.forEach((key, i) => found.set(key, rows[i]));
    return keys.map((key) => apply(found.get(key) ?? this.keys.get(key), own.get(key) ?? []));
  }

  writesIn(span: Span): [Key, Write[]][] {
    return [...this.writes].filter(([key, all]) => all.length > 0 && data.contains(span, key));
  }

  /** Merges a scan with the writes before its first row, and notes the part that is consumed. */
  async *merge(context: Context, scan: ScanRequest, checked: boolean): AsyncGenerator<Row, void> {
    const { span, reverse, keysOnly, grouping } = scan;
    const precedes = (a: Key, b: Key): boolean => (reverse ? a > b : a < b);
    const own = this.#writesByRow(scan);
    own.sort((a, b) => (precedes(a.key, b.key) ? 1 : -1)); // the next is last
    // The writes may hide as many rows.
    const stored = this.scan(context, { ...scan, limit: scan.limit + own.length });
    const seen = { ...span };
    let next: IteratorResult<Row, void> | undefined;
    for (let [left, noted] = [scan.limit, !checked]; left > 0; noted = true) {
      this.checkOpen();
      next ??= await stored.next();
      if (!noted) this.spans.push(seen);
      let row = next.done ? undefined : next.value;
      const rowKey = row && data.decodeKey(row.key);
      const ownKey = own.at(-1)?.key;
      const ownIsNext = ownKey !== undefined && (rowKey === undefined || !precedes(rowKey, ownKey));
      const key = ownIsNext ? ownKey : rowKey;
      const last = key === undefined ? span : data.spanOfRow(key, grouping, span);
      if (reverse) seen.start = last.start;
      else seen.end = last.end;
      if (key === undefined) return;
      if (key === rowKey) next = undefined;
      else row = undefined;
      if (ownIsNext) {
        const writes = own.pop()?.writes ?? [];
        if (data.commonPrefix(key, grouping) === "") row = apply(row, writes, keysOnly);
        else if (writes.some((write) => !write.delete)) row = prefixRow(key);
        else if (row && !(await this.#outlasts(context, last, writes))) row = undefined;
      }
      if (row) {
        left--;
        yield row;
      }
    }
  }

  /** Returns the writes of each row. A common prefix has the last write of each of its keys. */
  #writesByRow({ span, grouping }: ScanRequest): { key: Key; writes: Write[] }[] {
    const rows = Map.groupBy(
      this.writesIn(span),
      ([key]) => data.commonPrefix(key, grouping) || key,
    );
    return Array.from(rows, ([key, written]) => {
      const isPrefix = data.commonPrefix(key, grouping) !== "";
      return {
        key,
        writes: written.flatMap(([, all]) => (isPrefix ? all.slice(-1) : compact(all))),
      };
    });
  }

  /** Reports whether a span has a key that none of some deletions removes. */
  async #outlasts(context: Context, span: Span, deletions: Write[]): Promise<boolean> {
    const deleted = new Set(deletions.map((write) => write.key));
    for await (const row of this.scan(context, { span, limit: deleted.size + 1, keysOnly: true })) {
      if (!deleted.has(row.key)) return true;
    }
    return false;
  }

  /** Ends the function's use of the attempt. */
  seal(): void {
    this.#ended = true;
    for (const call of this.#pending) call.catch(ignore);
  }

  end(): void {
    this.seal();
    this.keeper.held.delete(this);
  }

  /** Throws if the function has returned although the attempt must not commit. */
  checkComplete(): void {
    if (this.#pending.size > 0) {
      throw new InvalidArgument(
        "the transaction's function has returned while a read, a check or a nested transaction was running: await every call",
      );
    }
    if (this.failedCheck) throw this.failedCheck.error;
  }

  /** Commits the attempt, or if its function has failed, only validates its reads. */
  async commit(retry: Retry, failed: boolean): Promise<void> {
    const { transport } = this.keeper;
    if (this.#tooOld) throw new Conflict(`the transaction took too long: ${this.#tooOld.message}`);
    const token = differ(retry.cluster, this.cluster || transport.route.cluster) ? "" : retry.token;
    const writes = failed ? [] : [...this.writes.values()].flatMap(compact);
    const hasReads = this.keys.size > 0 || this.spans.length > 0;
    if (writes.length === 0 && !token && !(this.#needsValidation && hasReads)) return;
    const request = {
      snapshot: String(this.version),
      read_keys: [...this.keys.keys()].map(data.encodeKey),
      read_spans: this.spans.map(data.encodeSpan),
      writes,
      retry_token: token,
    };
    const cluster = this.cluster || (token && retry.cluster);
    const version = await transport.commit(
      { ...this.context, ofLock: this.ofLock },
      request,
      cluster,
    );
    if (writes.length > 0) this.committed = version;
  }

  /** Returns the keys that it has updated. Attempts that only read a key can commit together. */
  contendedKeys(): Key[] {
    const written = [...this.writes.keys()];
    const spans = this.spans.filter((span) => written.some((key) => data.contains(span, key)));
    const keys = written.filter((key) => this.keys.has(key));
    return [...new Set([...keys, ...spans.map((span) => span.start)])];
  }
}
