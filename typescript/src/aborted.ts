// The writes that were aborted while their requests may have been on their way. See write-order.ts.

import type { Repeat } from "./transport.js";
import { after, ignore } from "./wait.js";

// How long an aborted write is remembered. Only a stuck node or proxy delays a request for longer.
const abortedMs = 3000;

/** Its keys are encoded, as in a request. */
export class AbortedWrites {
  readonly #byKey = new Map<string, Set<Repeat>>();

  keys(): string[] {
    return [...this.#byKey.keys()];
  }

  note(key: string, repeat: Repeat): void {
    const repeats = this.#byKey.get(key) ?? new Set<Repeat>();
    this.#byKey.set(key, repeats.add(repeat));
    const forget = (): void => {
      repeats.delete(repeat);
      if (repeats.size === 0 && this.#byKey.get(key) === repeats) this.#byKey.delete(key);
    };
    after(abortedMs, forget, false);
  }

  /** Removes and returns a key's writes. */
  take(key: string): Repeat[] {
    const repeats = this.#byKey.get(key);
    const all = [...(repeats ?? [])];
    repeats?.clear();
    return all;
  }

  /**
   * Returns what forgets the writes to some keys that have been aborted so far. Call that once a
   * later write to those keys has succeeded: a repetition could undo it.
   */
  superseding(writes: readonly { key: string }[]): () => void {
    if (this.#byKey.size === 0) return ignore;
    const earlier = writes.flatMap(({ key }) =>
      Array.from(this.#byKey.get(key) ?? [], (repeat) => ({ key, repeat })),
    );
    return () => {
      for (const { key, repeat } of earlier) this.#byKey.get(key)?.delete(repeat);
    };
  }
}
