// Reads and commits, with the request IDs that make a commit safe to send again.
//
// At most these calls are in progress. A call waits only for others of its kind.
//
//   - In batches: 64 batches with 1,024 calls, or with 2,048 if half of them are stuck.
//   - Retries of calls that were stuck, for example at a lost range: 16 batches with 512 calls.
//   - Transactions that retry after a conflict: 32, and about 2 that update the same key. Their
//     calls are not batched. One whose function waits for something else does not count toward the
//     32.
//   - Keep-alives; starts and ends of sessions, and looks at a lock's queue; watches that are
//     connecting: 32 of each.
//   - Scans, requests above 16 KiB, values above 256 KiB, and calls to an endpoint that refuses
//     batches: 64. Once stuck, they take turns in a lane of their own, with 32.
//
// A batch or a watch takes one connection. So does any other call, and up to 128 overdue requests
// stay open beside those. A call keeps its place in a lane until it is overdue, so each 64 scans at
// a lost range delay the scans behind them by 3 s.

import { randomUUID } from "node:crypto";

import { AbortedWrites } from "./aborted.js";
import { Batcher, maxCallBytes } from "./batcher.js";
import { type Answer, Call, overdueAfter, type Request } from "./call.js";
import { Drain } from "./drain.js";
import { Conflict, FlotillaError, InvalidArgument, RequestAborted, TooLarge } from "./errors.js";
import { differ, type Route } from "./route.js";
import { Semaphore } from "./semaphore.js";
import { backoff, isAborted, now, type Scope, sleep, throwIfAborted } from "./wait.js";
import type { CommitRequest, Path, ReadRequest, Responses } from "./wire.js";

const maxRequestBytes = 32 << 20;
// How old the version that dates a request ID may be. A leader recognizes a single-use ID from
// memory for the shorter time, and later only from disk.
const versionMs = 5000;
const singleUseVersionMs = 1000;
// With less time than this, a new attempt would probably have an unknown outcome.
export const minRetryMs = 100;

/** The calls in each lane, which have connections of their own. No call waits for another lane. */
export const laneSlots = { call: 64, stuck: 32, retry: 64, session: 32, lock: 32, watch: 32 };

/** What a call takes over from the work that it belongs to. */
export interface Context {
  scope: Scope;
  /**
   * A transaction that retries may have reserved a key, and the commits that wait for that can fill
   * the lane "call" and all batches. Keep-alives, and the steps of a lock, must not wait either.
   */
  lane?: keyof typeof laneSlots | undefined;
  /** Limits the time after which a call also tries another node. */
  overdueMs?: number | undefined;
  /** Its commits write the keys of a lock or election, which nodes mark and refuse to all others. */
  ofLock?: boolean | undefined;
}

/** Sends the request of an aborted write again, with its ID. */
export type Repeat = (context: Context, timeoutMs: number) => Promise<unknown>;

type Options = Partial<
  Omit<Request, "path" | "body" | "scope" | "lane" | "stuckLane" | "batching" | "ofLock">
>;

export class Transport {
  /** Aborts when the client is closed. Every scope includes it. */
  readonly closed: Scope;
  readonly drain = new Drain();
  readonly aborted = new AbortedWrites();
  readonly #closer = new AbortController();
  readonly #batcher: Batcher;
  readonly #lanes = {
    call: new Semaphore(laneSlots.call),
    stuck: new Semaphore(laneSlots.stuck),
    lock: new Semaphore(laneSlots.lock),
    retry: new Semaphore(laneSlots.retry),
    session: new Semaphore(laneSlots.session),
    watch: new Semaphore(laneSlots.watch),
  };
  #recent = { version: "", cluster: "", askedAt: -Infinity };

  constructor(readonly route: Route) {
    this.closed = [this.#closer.signal];
    this.#batcher = new Batcher(route);
  }

  close(): void {
    this.route.closed = true;
    this.#closer.abort(new InvalidArgument("the client is closed"));
    this.route.disconnect();
  }

  async call<P extends Path>(
    { scope, lane = "call", overdueMs = Infinity, ofLock = false }: Context,
    path: P,
    message: object,
    options: Options = {},
  ): Promise<Answer<Responses[P]>> {
    throwIfAborted(scope);
    const body = JSON.stringify(message);
    if (body.length > maxRequestBytes) {
      throw new TooLarge(`the request has ${body.length} bytes in JSON, the limit is 32 MiB`);
    }
    const fitsBatch =
      lane === "call" &&
      body.length <= maxCallBytes &&
      (path === "commit" || (path === "read" && !("spans" in message) && !("cursor" in message)));
    const timeoutMs = options.timeoutMs ?? this.route.timeoutMs;
    const request: Request = {
      path,
      body,
      scope,
      timeoutMs,
      overdueMs: options.overdueMs ?? Math.min(overdueMs, overdueAfter(timeoutMs)),
      cluster: options.cluster ?? "",
      writes: options.writes,
      ofLock,
      ofView: options.ofView,
      serial: options.serial,
      maxBytes: options.maxBytes,
      lane: this.#lanes[lane],
      stuckLane:
        lane === "call" || (lane === "lock" && path === "read") ? this.#lanes.stuck : undefined,
      batching: fitsBatch ? this.#batcher : undefined,
      stream: options.stream,
      onSend: options.onSend,
    };
    const drains = lane !== "session" && lane !== "watch"; // those go on until the client closes
    if (drains) this.drain.calls++;
    try {
      const answer = await new Promise<Answer<object>>((resolve, reject) => {
        new Call(this.route, request, resolve, reject);
      });
      // The application must not use a new cluster's data under a lock that it has lost.
      if (this.route.renewal && lane !== "session") await this.route.renewal;
      return answer as Answer<Responses[P]>;
    } catch (error) {
      // It was created in an event handler, whose stack does not show the caller.
      if (error instanceof FlotillaError && !scope.some((signal) => signal.reason === error)) {
        Error.captureStackTrace(error);
      }
      throw error;
    } finally {
      if (drains) this.drain.calls--;
    }
  }

  async read(
    context: Context,
    request: ReadRequest,
    options?: Options,
  ): Promise<Answer<Responses["read"]>> {
    const askedAt = now();
    const answer = await this.call(context, "read", request, options);
    if (!request.snapshot && !request.cursor) {
      this.#noteVersion(answer.message.snapshot, answer.exchange.cluster, askedAt);
    }
    return answer;
  }

  /**
   * Commits under a new request ID. `cluster` has issued the snapshot and the retry token.
   * `onAbort` is called if the commit is aborted after it was sent.
   */
  async commit(
    context: Context,
    request: CommitRequest,
    cluster = "",
    timeoutMs = this.route.timeoutMs,
    onAbort?: (repeat: Repeat) => void,
  ): Promise<bigint> {
    // The node queues such a commit after a conflict, and a second attempt would not wait.
    const serial = Boolean(request.retry_token);
    if (request.writes.length === 0) {
      const { message } = await this.call(context, "commit", request, { serial, cluster });
      return BigInt(message.version);
    }
    this.drain.calls++; // also in the pauses between its requests
    try {
      const forget = this.aborted.superseding(request.writes);
      const version = await this.#write(context, request, { timeoutMs, serial, cluster }, onAbort);
      forget();
      return version;
    } finally {
      this.drain.calls--;
    }
  }

  async #write(
    context: Context,
    request: CommitRequest,
    { timeoutMs, serial, cluster }: { timeoutMs: number; serial: boolean; cluster: string },
    onAbort: ((repeat: Repeat) => void) | undefined,
  ): Promise<bigint> {
    const { route } = this;
    let issued = this.#recentVersion() ?? (await this.#newVersion(context, { timeoutMs }));
    // Each request gets the time that is left, and moves the deadline by its wait in a burst.
    let [deadline, sent] = [now() + timeoutMs, 0];
    const onSend = (moved: number): void => {
      deadline = moved;
      sent++;
    };
    for (let aborts = 0; ; aborts++) {
      if (differ(cluster, issued.cluster)) {
        throw new Conflict("another cluster has taken over since the transaction's reads");
      }
      request.request_id = randomUUID();
      request.issued = issued.version;
      if (route.singleUse) request.single_use_id = true;
      else delete request.single_use_id;
      const askedAt = now();
      const options = {
        timeoutMs: deadline - askedAt,
        onSend,
        serial,
        writes: true,
        cluster: cluster || issued.cluster,
      };
      const sentBefore = sent;
      try {
        const { message, exchange } = await this.call(context, "commit", request, options);
        return this.#noteVersion(message.version, exchange.cluster, askedAt);
      } catch (error) {
        if (sent > sentBefore && isAborted(context.scope)) {
          onAbort?.((later, ms) =>
            this.call(later, "commit", request, { ...options, timeoutMs: ms }),
          );
        }
        if (!(error instanceof RequestAborted) || now() + minRetryMs >= deadline) throw error;
      }
      await sleep(context.scope, backoff(aborts)); // the node's clock may be behind a new leader's
      issued = await this.#newVersion(context, {
        timeoutMs: Math.max(deadline - now(), minRetryMs),
        onSend,
      });
    }
  }

  #noteVersion(version: string, cluster: string, askedAt: number): bigint {
    const number = BigInt(version);
    this.#recent = { version, cluster, askedAt };
    this.route.noteVersion(cluster, number);
    return number;
  }

  /** Returns a version that can date a request ID. */
  #recentVersion(): { version: string; cluster: string } | undefined {
    const fresh =
      now() - this.#recent.askedAt < (this.route.singleUse ? singleUseVersionMs : versionMs);
    return fresh && !differ(this.#recent.cluster, this.route.cluster) ? this.#recent : undefined;
  }

  async #newVersion(
    context: Context,
    options: Options,
  ): Promise<{ version: string; cluster: string }> {
    const { message, exchange } = await this.read(context, {}, options);
    return { version: message.snapshot, cluster: exchange.cluster };
  }
}
