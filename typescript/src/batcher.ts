// Reads and commits that share a request. docs/guide/api.md has the rules.
//
// A batch is one attempt of each of its calls, and is never sent again. A call that it does not
// answer continues by itself, with its own request ID, deadline and doubts.

import type { Attempt, Batching, Call } from "./call.js";
import { FlotillaError } from "./errors.js";
import { Exchange, type Listener } from "./exchange.js";
import { Failure, Refusal } from "./failure.js";
import type { Route } from "./route.js";
import { Queue, Semaphore } from "./semaphore.js";
import type { Target } from "./targets.js";
import { afterInput } from "./timers.js";
import { after, now, type Timer } from "./wait.js";
import { type BatchResult, isTransient, type Responses, toError } from "./wire.js";

export const maxCallBytes = 16 << 10;
const maxCalls = 256;
const maxBytes = 256 << 10;
const maxReadBytes = 256 << 10;
// What a BatchCall adds to its request.
const envelopeBytes = 64;
// How long a target gets no batch after it has refused one.
const refusedMs = 60_000;
// A batch is stuck after a silence of this many usual latencies, and at least this long.
const stuckLatencies = 4;
const stuckMs = 100;

interface Limits {
  batches: number;
  calls: number;
  /** The calls in batches that are not stuck. */
  activeCalls: number;
  /** With more bytes on their way, all batches would time out together on a slow link. */
  uploading: number;
  /** A stuck batch gives up its connection before it is overdue. */
  evicts: boolean;
}

// Together these are about the 3,072 calls that a small node accepts in batches.
const forNewCalls = {
  batches: 64,
  calls: 2048,
  activeCalls: 1024,
  uploading: 1 << 20,
  evicts: true,
};
const forStuckCalls = {
  batches: 16,
  calls: 512,
  activeCalls: 512,
  uploading: 1 << 18,
  evicts: false,
};
const spareSlots = 32;

/** A call's place in a queue, and then in a batch. */
class Part implements Attempt {
  exchange: Exchange | undefined;
  cancel: () => void;

  constructor(
    readonly call: Call,
    queue: Queue<Part>,
  ) {
    this.cancel = queue.push(this);
  }
}

class Batch implements Listener {
  readonly exchange: Exchange;
  /** The calls without a result, by their index. */
  readonly waiting: Map<number, Part>;
  /** The size of the request, until the node has shown that it has received it. */
  uploading: number;
  #unanswered: number;
  #timed = false;

  constructor(
    private readonly pipeline: Pipeline,
    target: Target,
    parts: Part[],
    cluster: string,
  ) {
    let [timeoutMs, stallMs] = [0, 0];
    const calls = parts.map(({ call }) => {
      const { path, body } = call.request;
      const ms = call.begin();
      [timeoutMs, stallMs] = [Math.max(timeoutMs, ms), Math.max(stallMs, call.overdueMs)];
      const limit = path === "read" ? `,"max_read_bytes":${maxReadBytes}` : "";
      return `{"${path}":${body},"timeout_ms":${ms}${limit}}`;
    });
    const body = `{"calls":[${calls.join(",")}]}`;
    const indexes = (kind: "ofLock" | "ofView"): number[] =>
      parts.flatMap(({ call }, index) => (call.request[kind] ? [index] : []));
    const kinds = { lockCalls: indexes("ofLock"), viewCalls: indexes("ofView") };
    const outgoing = { path: "batch" as const, body, timeoutMs, stallMs, cluster, ...kinds };
    this.exchange = new Exchange(pipeline.route, target, outgoing, this);
    this.waiting = new Map(parts.entries());
    [this.uploading, this.#unanswered] = [body.length, parts.length];
    for (const [index, part] of this.waiting) {
      part.exchange = this.exchange;
      part.cancel = () => {
        this.waiting.delete(index);
        this.#closeIfUnwanted();
      };
    }
  }

  message({ results }: Responses["batch"]): void {
    this.uploading = 0;
    if (!Array.isArray(results)) {
      this.fail(new Failure("the response has no results"));
      return;
    }
    if (results.length > 0 && !this.#timed && !this.exchange.stalled) {
      this.#timed = true;
      this.pipeline.latencyMs = now() - this.exchange.began;
    }
    this.#unanswered -= results.length;
    for (const result of results) this.#deliver(result);
    this.#closeIfUnwanted();
  }

  end(): void {
    if (this.waiting.size === 0) this.#close();
    else this.fail(new Failure("the response has ended early"));
  }

  fail(error: Failure | FlotillaError): void {
    const { exchange } = this;
    const refused =
      error instanceof Refusal ||
      (error instanceof FlotillaError && exchange.status !== 200 && !isTransient(error));
    if (refused && exchange.status !== 0) {
      exchange.target.refusedBatchAt = now();
      this.pipeline.route.log(
        `${String(exchange.target)} has refused a batch, so calls are sent separately: ${error.message}`,
      );
    }
    // An error that ends the results is not the answer to any one call.
    const cause =
      error instanceof Failure || isTransient(error) ? error : new Failure(error.message);
    for (const part of this.#close()) {
      if (refused)
        part.call.sendAlone(part); // which decides whether the refusal is definite
      else part.call.fail(part, exchange, cause);
    }
  }

  stall(): void {
    if (this.waiting.size === 0) this.#close();
    for (const part of this.waiting.values()) part.call.overdue(part, this.exchange);
    this.pipeline.flushSoon();
  }

  evict(): void {
    for (const part of this.#close()) part.call.evict(part);
  }

  #deliver({ index, read, commit, error }: BatchResult): void {
    const part = this.waiting.get(index);
    if (!part) return;
    this.waiting.delete(index);
    const [{ call }, { exchange }, message] = [part, this, read ?? commit];
    if (message) call.succeed(part, exchange, message);
    else if (error) call.fail(part, exchange, toError(error, exchange.cluster));
    else call.sendAlone(part); // an oversized read
  }

  /** After the last result, a batch reads the end of the response to keep its connection. */
  #closeIfUnwanted(): void {
    if (this.waiting.size === 0 && (this.#unanswered > 0 || this.exchange.stalled)) this.#close();
    this.pipeline.flushSoon();
  }

  #close(): Part[] {
    const parts = [...this.waiting.values()];
    this.waiting.clear();
    this.exchange.cancel();
    this.pipeline.open.delete(this);
    this.pipeline.flushSoon();
    return parts;
  }
}

/** The calls that wait to be sent, and the open batches that were taken from them. */
class Pipeline {
  /** Oldest first. */
  readonly open = new Set<Batch>();
  /** How long the last batch took to get a result. */
  latencyMs = 0;
  /** By the cluster of their versions. */
  readonly #queues = new Map<string, Queue<Part>>();
  #flushDue = false;
  #poll: Timer | undefined;

  constructor(
    readonly route: Route,
    private readonly limits: Limits,
  ) {}

  add(call: Call): Attempt {
    let queue = this.#queues.get(call.request.cluster);
    if (!queue) this.#queues.set(call.request.cluster, (queue = new Queue()));
    this.flushSoon();
    return new Part(call, queue);
  }

  flushSoon(): void {
    if (this.#flushDue || this.#queues.size === 0) return;
    this.#flushDue = true;
    afterInput(() => {
      this.#flushDue = false;
      this.#flush();
    });
  }

  #flush(): void {
    this.#poll?.cancel();
    // A queue that is added again is visited again, after those of the other clusters.
    for (const [cluster, queue] of this.#queues) {
      if (queue.first && !this.#makeRoom()) {
        this.#poll = after(stuckMs / 4, () => this.#flush());
        return;
      }
      this.#queues.delete(cluster);
      if (queue.first)
        this.#send(this.route.targets.choose(queue.first.call.tried), queue, cluster);
      if (queue.first) this.#queues.set(cluster, queue);
    }
  }

  #send(target: Target, queue: Queue<Part>, cluster: string): void {
    const parts: Part[] = [];
    for (let bytes = 0; queue.first && parts.length < maxCalls; queue.shift()) {
      bytes += queue.first.call.request.body.length + envelopeBytes;
      if (bytes > maxBytes) break;
      parts.push(queue.first);
    }
    if (now() < target.refusedBatchAt + refusedMs) {
      for (const part of parts) part.call.sendAlone(part);
    } else {
      this.open.add(new Batch(this, target, parts, cluster));
    }
  }

  /** Returns whether another batch may be sent, after closing slow ones if necessary. */
  #makeRoom(): boolean {
    const { limits, open } = this;
    const stuckSince = now() - Math.max(stuckMs, stuckLatencies * this.latencyMs);
    for (;;) {
      let [calls, activeCalls, uploading] = [0, 0, 0];
      let overdue: Batch | undefined, stuck: Batch | undefined;
      for (const batch of open) {
        calls += batch.waiting.size;
        if (batch.exchange.stalled) overdue ??= batch;
        else if (batch.exchange.movedAt < stuckSince) stuck ??= batch;
        else activeCalls += batch.waiting.size;
        if (!batch.exchange.stalled) uploading += batch.uploading;
      }
      if (activeCalls >= limits.activeCalls || uploading >= limits.uploading) return false;
      const full = open.size >= limits.batches;
      if (calls < limits.calls && !full) return true;
      const slow = overdue ?? (full && limits.evicts ? stuck : undefined);
      if (!slow) return false;
      slow.evict();
    }
  }
}

/**
 * Sends the calls of one turn of the event loop at its end. Calls that are stuck, for example at a
 * lost range, must neither take all connections nor make others wait for one. So they move to a
 * pipeline of their own, where many share a connection.
 */
export class Batcher implements Batching {
  calls = 0;
  progressAt = -Infinity;
  readonly spare = new Semaphore(spareSlots);
  readonly #fresh: Pipeline;
  readonly #stuck: Pipeline;

  constructor(route: Route) {
    this.#fresh = new Pipeline(route, forNewCalls);
    this.#stuck = new Pipeline(route, forStuckCalls);
  }

  add(call: Call): Attempt {
    return (call.stuck ? this.#stuck : this.#fresh).add(call);
  }
}
