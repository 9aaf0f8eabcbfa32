// Cancellation and timers.

import { afterInput, now, startTimer } from "./timers.js";

export { now };

/** The signals that end a piece of work. Unlike AbortSignal.any, a list leaves nothing behind. */
export type Scope = readonly AbortSignal[];

export function ignore(): void {
  // For a result that nobody needs.
}

export function within(scope: Scope, signal: AbortSignal | undefined): Scope {
  return signal ? [signal, ...scope] : scope;
}

export function throwIfAborted(scope: Scope): void {
  for (const signal of scope) if (signal.aborted) throw signal.reason;
}

export function isAborted(scope: Scope): boolean {
  return scope.some((signal) => signal.aborted);
}

// All calls share one listener of a signal: Node.js warns of more than ten, and searches them all.
const listeners = new WeakMap<AbortSignal, Set<(reason: unknown) => void>>();

function dispatch(this: AbortSignal): void {
  for (const listener of listeners.get(this) ?? []) listener(this.reason);
}

/** Calls a listener when a signal aborts from now on, and returns a function that removes it. */
export function onAbort(scope: Scope, listener: (reason: unknown) => void): () => void {
  for (const signal of scope) {
    let all = listeners.get(signal);
    if (!all) listeners.set(signal, (all = new Set()));
    if (all.size === 0) signal.addEventListener("abort", dispatch);
    all.add(listener);
  }
  return () => {
    for (const signal of scope) {
      const all = listeners.get(signal);
      if (all?.delete(listener) && all.size === 0) signal.removeEventListener("abort", dispatch);
    }
  };
}

/**
 * A timer whose time may be moved later without cost. It fires after pending input has been read,
 * so that a blocked event loop does not cause a timeout.
 */
export class Timer {
  #stop: (() => void) | undefined;

  constructor(
    private readonly due: () => number,
    private readonly fire: () => void,
    private readonly keepsProcessAlive = true,
  ) {
    this.#arm();
  }

  cancel(): void {
    this.#stop?.();
    this.#stop = undefined;
  }

  #arm(): void {
    const check = (): void => {
      if (!this.#stop) return;
      if (now() < this.due()) this.#arm();
      else this.fire();
    };
    const ms = Math.max(Math.ceil(this.due() - now()), 0);
    this.#stop = startTimer(ms, () => afterInput(check), this.keepsProcessAlive);
  }
}

export function after(ms: number, fire: () => void, keepsProcessAlive = true): Timer {
  const due = now() + ms;
  return new Timer(() => due, fire, keepsProcessAlive);
}

/**
 * Waits until `start` calls `done`, or the scope aborts. Either way, it calls what `start` returns.
 */
export function waitFor<T>(
  scope: Scope,
  start: (done: (value: T) => void) => () => void,
): Promise<T> {
  return new Promise((resolve, reject) => {
    throwIfAborted(scope);
    const finish =
      <V>(settle: (value: V) => void) =>
      (value: V) => {
        unlisten();
        stop();
        settle(value);
      };
    const unlisten = onAbort(scope, finish(reject));
    const stop = start(finish(resolve));
  });
}

export function sleep(scope: Scope, ms: number, keepsProcessAlive = true): Promise<undefined> {
  return waitFor(scope, (done) => {
    const timer = after(ms, () => done(undefined), keepsProcessAlive);
    return () => timer.cancel();
  });
}

/** Returns the pause before a retry. The jitter keeps clients from returning together. */
export function backoff(failures: number): number {
  return Math.min(10 * failures, 500) * (1 - Math.random() / 2);
}
