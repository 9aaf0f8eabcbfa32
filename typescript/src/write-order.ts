// The order of a client's overlapping writes to one key.
//
// Nodes run concurrent commits in any order, and merged writes would share a version. So a key's
// writes are sent in steps, each after the previous one has ended. A step costs a round trip, and
// writes share one only if their order changes neither their results nor the key's final state:
//
//   - Additions commute, unless they could give the key different expiries.
//   - Unconditional writes are superseded if the next write replaces all that they have done.
//
// A backlog of unconditional writes therefore takes a few steps, however long it is. A write with a
// condition or a session takes a step of its own.
//
// The replacement may fail, and leave the key with the value of any superseded write. So those
// return only once they were replaced, and otherwise fail with an unknown outcome.
//
// An aborted write ends its step at once, although its request may still be on its way. An
// overwrite soon afterwards therefore first repeats that request, which is applied at most once. No
// other write does so, because the aborted one would then have a lasting effect that it might not
// have had.

import type { Key } from "./data.js";
import { FlotillaError, OutcomeUnknown, RequestAborted, Unavailable } from "./errors.js";
import { Queue } from "./semaphore.js";
import { type Context, minRetryMs, type Repeat, type Transport } from "./transport.js";
import { ignore, isAborted, now, type Scope, waitFor } from "./wait.js";
import { type CommitRequest, isTransient } from "./wire.js";

// A node may refuse a larger value, which would fail the writes that it was to replace.
const maxSharedValueLength = 4 << 20;

/** An overwrite is a plain put or a deletion. */
type Kind = "overwrite" | "keepTtl" | "add" | "alone";

function kindOf({ conditions, writes: [write] }: CommitRequest): Kind {
  if (conditions || write?.session || (write?.put?.length ?? 0) > maxSharedValueLength) {
    return "alone";
  }
  if (write?.add !== undefined) return "add";
  return write?.keep_ttl ? "keepTtl" : "overwrite";
}

/** Reports whether a write leaves no trace of earlier ones, even if it takes a step of its own. */
function overwrites({ conditions, writes: [write] }: CommitRequest): boolean {
  return !conditions && write?.add === undefined && !write?.keep_ttl;
}

function isTimeout(error: unknown): error is FlotillaError {
  return error instanceof RequestAborted || (error instanceof FlotillaError && isTransient(error));
}

class Write {
  readonly kind: Kind;
  /** It is 0 if there is none. */
  readonly ttlMs: number;
  resume = ignore;
  dequeue = ignore;

  /** @param readsSum The caller sees the value that this write leaves. */
  constructor(
    readonly request: CommitRequest,
    readonly readsSum: boolean,
  ) {
    this.kind = kindOf(request);
    this.ttlMs = request.writes[0]?.ttl_ms ?? 0;
  }

  /** An addition can follow it. */
  get leavesInteger(): boolean {
    const put = this.request.writes[0]?.put;
    return put === undefined || (put.length <= 24 && /^-?\d+$/.test(atob(put)));
  }

  get keepsExpiry(): boolean {
    return this.kind === "keepTtl" || (this.kind === "add" && this.ttlMs === 0);
  }

  /** Reports whether it leaves no trace of earlier writes, given whether those keep the expiry. */
  replaces(keepExpiry: boolean): boolean {
    return this.kind === "overwrite" || (this.kind === "keepTtl" && keepExpiry);
  }
}

/** Writes that were applied in an unknown order. */
class Superseded {
  keepExpiry = true;
  /** Tells whether a later write has replaced them. */
  readonly replaced = Promise.withResolvers<boolean>();
}

/** Writes that are sent together. */
class Step {
  readonly running = new Set<Write>();
  /** Set if the order of the writes matters until they are replaced. */
  superseded: Superseded | undefined;
  /** Once the step has ended: the key is known to hold an integer, or nothing. */
  leavesInteger = true;
  /** Once the step has ended: the key is known to have an expiry. */
  leavesExpiry = false;
  #ttlMs = 0;

  constructor(
    readonly ofAdditions: boolean,
    private readonly hadExpiry = false,
  ) {}

  /** Reports whether an addition commutes with those of this step. */
  admits({ kind, ttlMs }: Write): boolean {
    if (!this.ofAdditions || kind !== "add") return false;
    return this.hadExpiry || ttlMs === 0 || this.#ttlMs === 0 || ttlMs === this.#ttlMs;
  }

  add(write: Write): void {
    this.running.add(write);
    this.#ttlMs ||= write.ttlMs;
  }
}

/** The writes of one key that are in progress. */
class KeyWrites {
  /** When a write last ended before its timeout. */
  progressAt = -Infinity;
  /** The last timeout of a write, which explains those of the writes behind it. */
  timeout: FlotillaError | undefined;
  #step: Step | undefined;
  // Steps are formed as late as possible, so that none relies on a write that was aborted already.
  readonly #waiting = new Queue<Write>();
  /** From earlier steps. The running step has a write that would replace them. */
  readonly #unreplaced: Superseded[] = [];

  get idle(): boolean {
    return !this.#step;
  }

  /** Adds a write, and returns whether it may be sent now. If not, it is resumed later. */
  enter(write: Write): boolean {
    if (this.#step && (this.#waiting.first || !this.#step.admits(write))) {
      write.dequeue = this.#waiting.push(write);
      return false;
    }
    (this.#step ??= new Step(write.kind === "add")).add(write);
    return true;
  }

  /** Removes a write. If that was superseded, the result tells whether it was replaced. */
  leave(write: Write, applied: boolean): Promise<boolean> | undefined {
    const step = this.#step;
    if (!step?.running.delete(write)) {
      write.dequeue();
      return undefined;
    }
    if (applied && this.#isReplacement(write)) this.#resolveUnreplaced(true);
    step.leavesInteger &&= applied && write.leavesInteger;
    step.leavesExpiry ||= applied && step.ofAdditions && write.ttlMs > 0;
    if (step.running.size === 0) this.#startStepAfter(step);
    return step.superseded?.replaced.promise;
  }

  #isReplacement(write: Write | undefined): boolean {
    return write?.replaces(this.#unreplaced.every((each) => each.keepExpiry)) ?? false;
  }

  #resolveUnreplaced(replaced: boolean): void {
    for (const each of this.#unreplaced.splice(0)) each.replaced.resolve(replaced);
  }

  #startStepAfter(previous: Step): void {
    const first = this.#waiting.first;
    if (previous.superseded) this.#unreplaced.push(previous.superseded);
    if (!this.#isReplacement(first)) this.#resolveUnreplaced(false);
    this.#step = first && new Step(first.kind === "add", previous.leavesExpiry);
    const step = this.#step;
    if (!step) return;
    const count = step.ofAdditions ? 1 : Math.max(this.#countSuperseded(previous), 1);
    if (count > 1) step.superseded = new Superseded();
    for (let write; (write = this.#waiting.first); this.#waiting.shift()) {
      if (step.running.size >= count && !step.admits(write)) break;
      if (step.superseded) step.superseded.keepExpiry &&= write.keepsExpiry;
      step.add(write);
      write.resume();
    }
  }

  /** Returns how many of the first waiting writes may run in any order, given the next one. */
  #countSuperseded(previous: Step): number {
    let [count, seen, keepExpiry] = [0, 0, true];
    let [adds, integers] = [false, previous.leavesInteger];
    for (const write of this.#waiting) {
      if (write.replaces(keepExpiry)) count = seen;
      adds ||= write.kind === "add";
      integers &&= write.leavesInteger;
      // An addition fails if it meets any other value.
      if (write.kind === "alone" || write.readsSum || (adds && !integers)) break;
      keepExpiry &&= write.keepsExpiry;
      seen++;
    }
    return count;
  }
}

export class WriteOrder {
  readonly #keys = new Map<Key, KeyWrites>();

  constructor(private readonly transport: Transport) {}

  /** Commits one write to a key. With `readsSum`, it is an addition whose sum must be right. */
  async commit(
    context: Context,
    key: Key,
    request: CommitRequest,
    readsSum = false,
  ): Promise<bigint> {
    let writes = this.#keys.get(key);
    if (!writes) this.#keys.set(key, (writes = new KeyWrites()));
    const write = new Write(request, readsSum);
    let version: bigint | undefined, replaced: Promise<boolean> | undefined;
    try {
      const timeoutMs = writes.enter(write)
        ? this.transport.route.timeoutMs
        : await this.#awaitTurn(context, writes, write);
      version = await this.#send(context, writes, request, timeoutMs);
    } finally {
      replaced = writes.leave(write, version !== undefined);
      if (writes.idle) this.#keys.delete(key);
    }
    if (replaced) await awaitReplacement(context.scope, replaced);
    return version;
  }

  /** Returns the time that is left for the write. */
  async #awaitTurn({ scope }: Context, writes: KeyWrites, write: Write): Promise<number> {
    const [queuedAt, { timeoutMs }] = [now(), this.transport.route];
    // The wait needs no timer, because each write ahead ends by its own timeout.
    await waitFor<undefined>(scope, (done) => {
      write.resume = () => done(undefined);
      return () => (write.resume = ignore);
    });
    // Behind a stuck write the wait counts, or each step would take another timeout.
    const cause = writes.timeout;
    if (!cause) return timeoutMs;
    const leftMs = Math.max(queuedAt, writes.progressAt) + timeoutMs - now();
    if (leftMs >= Math.min(minRetryMs, timeoutMs / 2)) return leftMs;
    throw new Unavailable(
      `the write was not sent, because an earlier one to its key has timed out: ${cause.message}`,
      { cause },
    );
  }

  async #send(
    context: Context,
    writes: KeyWrites,
    request: CommitRequest,
    timeoutMs: number,
  ): Promise<bigint> {
    const [{ aborted }, key] = [this.transport, request.writes[0]?.key ?? ""];
    const repeats = overwrites(request) ? aborted.take(key) : [];
    if (repeats.length > 0) timeoutMs = await this.#repeatAborted(context, key, repeats, timeoutMs);
    try {
      const onAbort = (repeat: Repeat): void => aborted.note(key, repeat);
      const version = await this.transport.commit(context, request, "", timeoutMs, onAbort);
      writes.progressAt = now();
      return version;
    } catch (error) {
      if (isTimeout(error)) writes.timeout = error;
      else writes.progressAt = now();
      throw error;
    }
  }

  /** Gives the key's aborted writes half of the time, and returns what is left. */
  async #repeatAborted(
    context: Context,
    key: string,
    all: Repeat[],
    timeoutMs: number,
  ): Promise<number> {
    const began = now();
    // A failure is final too, unless the cluster is unavailable.
    await Promise.allSettled(all.map((repeat) => repeat(context, timeoutMs / 2)));
    if (isAborted(context.scope))
      for (const repeat of all) this.transport.aborted.note(key, repeat);
    return Math.max(began + timeoutMs - now(), timeoutMs / 2);
  }
}

/** The wait needs no timer, because the replacement ends by its own timeout. */
async function awaitReplacement(scope: Scope, replaced: Promise<boolean>): Promise<void> {
  const isReplaced = await waitFor<boolean>(scope, (done) => {
    void replaced.then(done);
    return ignore;
  }).catch((reason: unknown) => {
    if (reason instanceof FlotillaError) return false; // which would deny that it was applied
    throw reason;
  });
  if (isReplaced) return;
  throw new OutcomeUnknown(
    "the write was applied, but perhaps out of order, and the later one that was to replace it has not succeeded: read the key, or write it again",
  );
}
