// The loop that runs a transaction until it commits.

import { Attempt, type Retry } from "./attempt.js";
import { Conflict, InvalidArgument, PermissionDenied } from "./errors.js";
import { checkResult } from "./options.js";
import { type Deadline, type Release, Semaphore, Semaphores } from "./semaphore.js";
import type { Keeper } from "./snapshot.js";
import { Transaction } from "./transaction.js";
import { laneSlots } from "./transport.js";
import { isAborted, now, type Scope, throwIfAborted, Timer } from "./wait.js";

// With a retry token, a commit may queue at the node, where it occupies a connection. So whole
// transactions are admitted to retry, which leaves half of their lane to the one whose turn it is.
const retrying = laneSlots.retry / 2;
// The backlog of a hot key waits here, so that other keys do not wait behind it.
const retryingPerKey = 2;
const maxContendedKeys = 64;
// A function that waits this long for something else gives up its slot among all transactions. It
// may be waiting for one of them.
const idleMs = 100;

type Outcome<T> = { result: T } | { conflict: Conflict };

/** Runs the transactions of a client. */
export class Retrier {
  readonly #all = new Semaphore(retrying);
  readonly #byKey = new Semaphores(retryingPerKey);

  constructor(readonly keeper: Keeper) {}

  /** After the time `admitBy`, a transaction retries without waiting for the others. */
  async transact<T>(
    scope: Scope,
    run: (tx: Transaction) => T | PromiseLike<T>,
    admitBy = Infinity,
  ): Promise<T> {
    const { timeoutMs } = this.keeper.transport.route;
    let deadline = now() + timeoutMs;
    let retry: Retry = { token: "", snapshot: 0n, cluster: "" };
    const releases: Release[] = [];
    try {
      for (;;) {
        throwIfAborted(scope);
        const admitted = releases.length > 0;
        const context = { scope, lane: admitted ? ("retry" as const) : undefined };
        const cluster = retry.snapshot ? retry.cluster : "";
        const attempt = new Attempt(this.keeper, context, retry.snapshot, cluster);
        const outcome = await runOnce(attempt, admitted ? lending(run, releases) : run, retry);
        if ("result" in outcome) {
          for (const release of releases.splice(0)) release(true);
          return outcome.result;
        }
        const next = outcome.conflict.retry;
        // A function without writes goes on: each snapshot covers more keys than the one before.
        if (now() >= deadline && !next.snapshot) throw outcome.conflict;
        // A repeated request gets no token.
        retry = next.token ? next : { ...retry, snapshot: next.snapshot };
        if (retry.snapshot || admitted) continue;
        // The wait goes on while those ahead keep committing, so a backlog may be long.
        const queuedAt = now();
        const until: Deadline = (at) => Math.min(Math.max(deadline, at + timeoutMs), admitBy);
        if (await this.#admit(attempt, until, releases)) deadline += now() - queuedAt;
        else retry = { ...retry, token: "" };
      }
    } finally {
      for (const release of releases) release();
    }
  }

  /**
   * Waits for one key at most, and holds no other meanwhile: those ahead may be waiting for a
   * transaction of their own that needs it.
   */
  async #admit(failed: Attempt, deadline: Deadline, releases: Release[]): Promise<boolean> {
    const { scope } = failed.context;
    const keys = failed.contendedKeys().slice(0, maxContendedKeys);
    const hot = keys.find((key) => this.#byKey.isFull(key));
    if (hot === undefined) {
      releases.push(...keys.map((key) => this.#byKey.take(key)));
    } else {
      const release = await this.#byKey.acquire(hot, scope, deadline);
      if (!release) return false;
      releases.push(release);
    }
    if (await this.#all.acquire(scope, deadline)) {
      releases.push(this.#all.releaser());
      return true;
    }
    for (const release of releases.splice(0)) release();
    return false;
  }
}

/** Wraps the function of an admitted transaction, whose last slot is the one among all. */
function lending<T>(
  run: (tx: Transaction) => T | PromiseLike<T>,
  releases: Release[],
): (tx: Transaction) => Promise<T> {
  return async (tx) => {
    const idleAt = (): number => tx.attempt.activeAt + idleMs;
    const timer = new Timer(idleAt, () => releases.at(-1)?.(true), false);
    try {
      return await run(tx);
    } finally {
      timer.cancel();
    }
  };
}

/** Only a conflict of the commit causes a retry. One that the function throws is its own. */
async function runOnce<T>(
  attempt: Attempt,
  run: (tx: Transaction) => T | PromiseLike<T>,
  retry: Retry,
): Promise<Outcome<T>> {
  let outcome: { result: T } | { error: unknown };
  try {
    outcome = { result: checkResult(await run(new Transaction(attempt))) };
    attempt.checkComplete();
  } catch (error) {
    outcome = { error };
  }
  attempt.seal();
  try {
    if ("result" in outcome) {
      throwIfAborted(attempt.context.scope);
      await attempt.commit(retry, false);
    } else if (mayBeOutdated(attempt, outcome.error)) {
      await attempt.commit(retry, true);
    }
  } catch (error) {
    if (error instanceof Conflict) return { conflict: error };
    throw error;
  } finally {
    attempt.end();
  }
  if ("error" in outcome) throw outcome.error;
  return outcome;
}

/** Reports whether a function may have failed because its snapshot was outdated. */
function mayBeOutdated(attempt: Attempt, error: unknown): boolean {
  if (isAborted(attempt.context.scope)) return false;
  // An outdated value can lead to a wrong key.
  const dependsOnKey = error instanceof InvalidArgument || error instanceof PermissionDenied;
  return dependsOnKey || error === undefined || error !== attempt.readError;
}
