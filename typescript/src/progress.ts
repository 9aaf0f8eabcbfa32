// How far a watch is known to be complete, beyond what its stream has said.

import { encodeSpan, type Span } from "./data.js";
import { Unavailable } from "./errors.js";
import type { Position } from "./position.js";
import type { Transport } from "./transport.js";
import type { JsonRow, WatchBatch } from "./types.js";
import { now, type Scope, throwIfAborted, Timer, waitFor } from "./wait.js";

/** The watched keys have no change above `lastChange`, up to `version`. */
interface Gap {
  version: bigint;
  lastChange: bigint;
}

/** What a watch's loop shares with those who ask for progress. */
export class Progress {
  /** Wakes the watch if it is waiting for its stream. */
  onGap: (() => void) | undefined;
  // The latest gap replaces the others. It either follows the same last change as an earlier one,
  // or a change above that one's version, which the stream delivers without being asked.
  #gap: Gap = { version: 0n, lastChange: 0n };
  #yielded = 0n;
  #processed = 0n;
  #ended = false;
  #calling = false;
  /** Orders the requests and the calls to the cluster. */
  #tickets = 0;
  /** The ticket of the last call that has learned the present. */
  #presentAt = 0;
  readonly #waiters = new Set<() => void>();

  /** @param position The watch advances it. */
  constructor(
    private readonly transport: Transport,
    private readonly span: Span,
    private readonly position: Position,
  ) {}

  /** The version of an empty batch that the watch owes its loop now, or 0n. */
  get due(): bigint {
    const { version, lastChange } = this.#gap;
    return version > this.#yielded && lastChange <= this.position.version ? version : 0n;
  }

  /** Passes on the batches that have events or were asked for, or else all. */
  async *select(
    batches: AsyncIterable<WatchBatch<JsonRow>>,
    all: boolean,
  ): AsyncGenerator<WatchBatch<JsonRow>, void> {
    try {
      for await (const batch of batches) {
        const { version } = batch;
        if (all || batch.events.length > 0 || (this.due > 0n && version >= this.due)) {
          this.#yielded = version;
          if (this.#processed === 0n) this.#notify(); // the watch has started
          yield batch;
        }
        this.#processed = version;
        this.#notify();
      }
    } finally {
      this.#ended = true;
      this.#notify();
    }
  }

  /** Makes the watch reach a version, or the present if that is 0n, and returns that version. */
  async request(scope: Scope, version: bigint, deadline = this.#deadline()): Promise<bigint> {
    const ticket = ++this.#tickets;
    for (;;) {
      this.#checkOpen(scope);
      if (version === 0n && this.#presentAt > ticket) return this.#gap.version;
      if (version > 0n && version <= this.position.version) this.#note({ version, lastChange: 0n });
      if (version > 0n && version <= this.#gap.version) return version;
      // Concurrent requests share the next call.
      if (this.position.version === 0n || this.#calling) await this.#change(scope, deadline);
      else await this.#call(scope, version, deadline);
    }
  }

  /** Like `request`, but also waits until the loop has come back from the batch. */
  async wait(scope: Scope, version: bigint): Promise<bigint> {
    const deadline = this.#deadline();
    this.#checkOpen(scope);
    if (version > 0n && version <= this.#processed) return version;
    const target = await this.request(scope, version, deadline);
    while (this.#processed < target) {
      this.#checkOpen(scope);
      await this.#change(scope, deadline);
    }
    return target;
  }

  async #call(scope: Scope, until: bigint, deadline: number): Promise<void> {
    const { version, cluster } = this.position;
    // A loop that is behind need not have its backlog searched again.
    const known = this.#gap.version > version ? this.#gap : { version, lastChange: 0n };
    const request = {
      span: encodeSpan(this.span),
      after: String(known.version),
      until: String(until),
    };
    const ticket = ++this.#tickets;
    const options = { cluster, timeoutMs: Math.max(deadline - now(), 1) };
    this.#calling = true;
    try {
      const context = { scope, lane: "watch" } as const;
      const { message } = await this.transport.call(context, "progress", request, options);
      const lastChange = BigInt(message.last_change) || known.lastChange;
      this.#note({ version: BigInt(message.version), lastChange });
      if (until === 0n) this.#presentAt = ticket;
    } finally {
      this.#calling = false;
      this.#notify();
    }
  }

  #note(gap: Gap): void {
    if (gap.version <= this.#gap.version) return;
    this.#gap = gap;
    this.onGap?.();
  }

  #notify(): void {
    for (const wake of this.#waiters) wake();
  }

  async #change(scope: Scope, deadline: number): Promise<void> {
    const changed = await waitFor<boolean>(scope, (done) => {
      const wake = (): void => done(true);
      const timer = new Timer(
        () => deadline,
        () => done(false),
      );
      this.#waiters.add(wake);
      return () => {
        this.#waiters.delete(wake);
        timer.cancel();
      };
    });
    if (!changed || now() >= deadline) {
      throw new Unavailable(
        "the watch has not reached the version in time: keep its loop running, and inside the loop, use requestProgress",
      );
    }
  }

  #checkOpen(scope: Scope): void {
    throwIfAborted(scope);
    if (this.#ended) throw new Unavailable("the watch has ended: start another, or read the keys");
  }

  #deadline(): number {
    return now() + this.transport.route.timeoutMs;
  }
}
