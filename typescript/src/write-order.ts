// The order of a client's overlapping writes to one key.
//
// Nodes run concurrent commits in any order, and merged writes would share a version. So a key's
// writes are sent in steps, each after the previous one has ended. Writes share a step only if
// their order cannot change the key's final state. A step costs a round trip, so a key whose
// backlog grows is hot: it gives up the order until it is idle.

import type { Key } from "./data.js";
import { FlotillaError, RequestAborted, Unavailable } from "./errors.js";
import { type Context, minRetryMs, type Transport } from "./transport.js";
import { ignore, now, waitFor } from "./wait.js";
import { type CommitRequest, isTransient } from "./wire.js";

// With more steps, including the running one, a key is hot.
const maxSteps = 5;

/** Only writes of one kind can share a step. An undefined kind shares none. */
type Kind = "overwrite" | `add ${number}` | undefined;

function kindOf({ conditions, writes: [write] }: CommitRequest): Kind {
  if (conditions || write?.keep_ttl || write?.session) return undefined;
  return write?.add === undefined ? "overwrite" : `add ${write.ttl_ms ?? 0}`;
}

function isTimeout(error: unknown): error is FlotillaError {
  return error instanceof RequestAborted || (error instanceof FlotillaError && isTransient(error));
}

interface Write {
  resume: () => void;
}

interface Step {
  kind: Kind;
  writes: Set<Write>;
}

/** The writes of one key that are in progress. */
class KeyWrites {
  /** When a write last ended before its timeout. */
  progressAt = -Infinity;
  /** The last timeout of a write, which explains those of the writes behind it. */
  timeout: FlotillaError | undefined;
  /** The first is running. None is empty. */
  readonly #steps: Step[] = [];
  #hot = false;

  get idle(): boolean {
    return this.#steps.length === 0;
  }

  /** Adds a write, and returns whether it may be sent now. If not, it is resumed later. */
  enter(write: Write, kind: Kind): boolean {
    const steps = this.#steps;
    const last = steps.at(-1);
    const continuesRun = kind !== undefined && kind === last?.kind;
    if (last && (this.#hot || (continuesRun && kind !== "overwrite"))) {
      last.writes.add(write);
    } else {
      // This write replaces the last two steps' values, so their order has ceased to matter.
      if (continuesRun && steps.at(-2)?.kind === kind) this.#mergeLastStep();
      this.#hot = steps.push({ kind, writes: new Set([write]) }) > maxSteps;
      while (this.#hot && steps.length > 1) this.#mergeLastStep();
    }
    return steps.length === 1;
  }

  leave(write: Write): void {
    const index = this.#steps.findIndex((step) => step.writes.delete(write));
    if (this.#steps[index]?.writes.size !== 0) return;
    this.#steps.splice(index, 1);
    if (index === 0) for (const next of this.#steps[0]?.writes ?? []) next.resume();
  }

  #mergeLastStep(): void {
    for (const write of this.#steps.pop()?.writes ?? []) {
      this.#steps.at(-1)?.writes.add(write);
      if (this.#steps.length === 1) write.resume();
    }
  }
}

export class WriteOrder {
  readonly #keys = new Map<Key, KeyWrites>();

  constructor(private readonly transport: Transport) {}

  /** Commits one write to a key. */
  async commit(context: Context, key: Key, request: CommitRequest): Promise<bigint> {
    let writes = this.#keys.get(key);
    if (!writes) this.#keys.set(key, (writes = new KeyWrites()));
    const write = { resume: ignore };
    try {
      const timeoutMs = writes.enter(write, kindOf(request))
        ? this.transport.route.timeoutMs
        : await this.#awaitTurn(context, writes, write);
      return await this.#send(context, writes, request, timeoutMs);
    } finally {
      writes.leave(write);
      if (writes.idle) this.#keys.delete(key);
    }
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
    try {
      const version = await this.transport.commit(context, request, "", timeoutMs);
      writes.progressAt = now();
      return version;
    } catch (error) {
      if (isTimeout(error)) writes.timeout = error;
      else writes.progressAt = now();
      throw error;
    }
  }
}
