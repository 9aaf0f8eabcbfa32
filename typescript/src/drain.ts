// The work that a client finishes before it closes.

import { InvalidArgument } from "./errors.js";
import { now, type Scope, sleep, throwIfAborted } from "./wait.js";

// A timer sees no gap between a call and one that its result starts, such as a scan's next page.
const pollMs = 2;

export class Drain {
  /** The calls in progress. Each ends by its own timeout. */
  calls = 0;
  /** The transactions, views, sessions and locks in progress, whose functions may never return. */
  #functions = 0;
  /** Set once the drain has begun: until when it waits for functions. */
  #deadline: number | undefined;

  /**
   * Returns the scope of a new call, which is aborted if the drain refuses that. A function's calls
   * look like any others, so all are accepted while the drain waits for one.
   */
  admit(scope: Scope): Scope {
    if (this.#deadline === undefined || this.#awaitsFunctions()) return scope;
    return [...scope, AbortSignal.abort(new InvalidArgument("the client is closed"))];
  }

  /** Runs a call that takes a function of the application. */
  async host<T>(run: () => Promise<T>): Promise<T> {
    throwIfAborted(this.admit([]));
    this.#functions++;
    try {
      return await run();
    } finally {
      this.#functions--;
    }
  }

  async wait(scope: Scope, timeoutMs: number): Promise<void> {
    this.#deadline ??= now() + timeoutMs;
    do await sleep(scope, pollMs);
    while (this.calls > 0 || this.#awaitsFunctions());
  }

  #awaitsFunctions(): boolean {
    return this.#functions > 0 && now() < (this.#deadline ?? Infinity);
  }
}
