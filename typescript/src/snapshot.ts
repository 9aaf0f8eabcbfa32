// Reads at one version, and what protects that from garbage collection while they are slow.

import { encodeKey, encodeSpan, type Grouping, type Key, type Span, spanOfKey } from "./data.js";
import { InvalidArgument } from "./errors.js";
import { encodePosition } from "./position.js";
import type { Context, Transport } from "./transport.js";
import { ignore, now, type Scope, sleep, throwIfAborted } from "./wait.js";
import type { ReadRequest, Responses, Row } from "./wire.js";

export const maxRows = 10_000; // in one request or response
// A loop may stop at any row, so pages start small and grow. What is fetched is then a bounded
// multiple of what is consumed.
export const firstPageBytes = 64 << 10;
const firstPageRows = 256;
const pageGrowth = 4;
const maxPageScale = 64;
// A loop that awaits only its rows would keep timers from running, and so the keep-alives.
const yieldMs = 100;

// A read protects its snapshot, and all later ones, for one GC window: in its own span if it has a
// cursor, and otherwise in the whole cluster.
const touchMs = 2000;
// More scans than this share one read for the whole cluster.
const maxSeparateScans = 8;
// An iterator has no destructor, so a scan that is not read for this long counts as abandoned.
const abandonedMs = 600_000;

/** Keeps reading at the snapshots that are in use. */
export class Keeper {
  readonly held = new Set<Snapshot>();
  #running = false;
  #touchingSince = -Infinity;

  constructor(readonly transport: Transport) {}

  hold(snapshot: Snapshot): void {
    this.held.add(snapshot);
    if (!this.#running) void this.#run();
  }

  /**
   * Lets timers run. A request takes several turns of the event loop, so it waits briefly for one.
   */
  async yield(scope: Scope): Promise<void> {
    do await sleep(scope, 1);
    while (now() < this.#touchingSince + yieldMs);
  }

  async #run(): Promise<void> {
    this.#running = true;
    while (this.held.size > 0) {
      await sleep([], touchMs, false);
      this.#touchingSince = now();
      await this.#touchAll();
      this.#touchingSince = -Infinity;
    }
    this.#running = false;
  }

  async #touchAll(): Promise<void> {
    for (const snapshot of this.held) {
      if (snapshot.nextPage && now() - snapshot.usedAt > abandonedMs) this.held.delete(snapshot);
    }
    const all = [...this.held].sort((a, b) => Number(a.version - b.version));
    const scans = all.filter((snapshot) => snapshot.nextPage);
    const separate = scans.length <= maxSeparateScans ? scans : [];
    await Promise.all(separate.map((scan) => this.#read(scan, { ...scan.nextPage, limit: 1 })));
    // The oldest may be lost already.
    for (const snapshot of all.filter((each) => !separate.includes(each)).slice(0, 3)) {
      if (await this.#read(snapshot, { spans: [snapshot.readable] })) break;
    }
  }

  /** The snapshot's next read reports a failure. */
  #read({ version, cluster }: Snapshot, request: ReadRequest): Promise<unknown> {
    const full = { ...request, keys_only: true, snapshot: String(version) };
    const { transport } = this;
    return transport
      .read({ scope: transport.closed, lane: "session" }, full, { timeoutMs: touchMs, cluster })
      .catch(ignore);
  }
}

export interface ScanRequest {
  span: Span;
  limit: number;
  reverse?: boolean | undefined;
  keysOnly?: boolean | undefined;
  grouping?: Grouping | undefined;
}

/** Reads at one version. If that is 0, the first read chooses it. */
export class Snapshot {
  cluster: string;
  /** A span that the user may read. */
  readable = encodeSpan(spanOfKey(""));
  /** The request of the only scan that reads this snapshot, if there is one. */
  nextPage: ReadRequest | undefined;
  usedAt = 0;
  /** It must have every acknowledged write, whatever is read first. */
  ofView = false;
  /** It has read the keys that a watch would continue. */
  protected hasPosition = false;
  /** Set if ranges were unavailable when the view began. */
  #viewToken: string | undefined;

  constructor(
    readonly keeper: Keeper,
    public version = 0n,
    cluster = "",
  ) {
    this.cluster = cluster || keeper.transport.route.origin(version);
  }

  /**
   * A read keeps later writes to its keys above the snapshot, so that a watch cannot skip them.
   * Without a read, not even a version that the application has passed is a position.
   */
  get position(): string {
    if (this.hasPosition) return encodePosition(this);
    throw new InvalidArgument(
      "there is no position yet: first read the keys that you will watch, with a scan to the end of its span or in a view",
    );
  }

  async read(
    context: Context,
    request: ReadRequest,
    maxBytes?: number,
  ): Promise<Responses["read"]> {
    if (this.version) request.snapshot = String(this.version);
    if (this.#viewToken) request.view_token = this.#viewToken;
    const options = { maxBytes, cluster: this.cluster, ofView: this.ofView && !this.version };
    const { message, exchange } = await this.keeper.transport.read(context, request, options);
    this.cluster ||= exchange.cluster;
    this.#viewToken ??= message.view_token;
    this.version = BigInt(message.snapshot);
    return message;
  }

  /** Returns the row of each key. */
  async rows(context: Context, keys: Key[]): Promise<(Row | undefined)[]> {
    const encoded = keys.map(encodeKey);
    const found = new Map<string, Row>();
    for (let i = 0; i < keys.length; i += maxRows) {
      const request: ReadRequest = { keys: encoded.slice(i, i + maxRows) };
      do {
        const page = await this.read(context, request);
        for (const row of page.rows) found.set(row.key, row);
        request.cursor = page.cursor;
      } while (request.cursor);
    }
    return encoded.map((key) => found.get(key));
  }

  /** Yields the rows of a span, and fetches each page when it is needed. */
  async *scan(context: Context, scan: ScanRequest): AsyncGenerator<Row, void> {
    const { span, reverse, keysOnly, grouping } = scan;
    const request: ReadRequest = { spans: [encodeSpan(span)], reverse, keys_only: keysOnly };
    if (grouping) {
      request.spans = [{ ...encodeSpan(span), prefix: encodeKey(grouping.prefix) }];
      request.delimiter = encodeKey(grouping.delimiter);
    }
    try {
      for (let [left, scale] = [scan.limit, 1]; left > 0; scale *= pageGrowth) {
        scale = Math.min(scale, maxPageScale);
        request.limit = Math.min(left, firstPageRows * scale, maxRows);
        const { rows, cursor } = await this.read(context, request, firstPageBytes * scale);
        left = cursor ? left - rows.length : 0;
        request.cursor = cursor;
        this.keepFor(left > 0 ? request : undefined, span);
        let yieldedAt = now();
        for (const row of rows) {
          this.usedAt = now();
          if (this.usedAt - yieldedAt > yieldMs) {
            await this.keeper.yield(context.scope);
            yieldedAt = now();
          }
          throwIfAborted(context.scope);
          yield row;
        }
        this.hasPosition ||= !cursor;
      }
    } finally {
      this.keepFor(undefined, span);
    }
  }

  /** Keeps the snapshot until a scan's next page, or releases it if there is none. */
  protected keepFor(nextPage: ReadRequest | undefined, span: Span): void {
    this.nextPage = nextPage;
    if (nextPage) {
      [this.readable, this.usedAt] = [encodeSpan(spanOfKey(span.start)), now()];
      this.keeper.hold(this);
    } else {
      this.keeper.held.delete(this);
    }
  }
}
