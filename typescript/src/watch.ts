// Watches, which resume on another node after a failure.

import { decodeEvent, encodeSpan, type Span } from "./data.js";
import { FlotillaError, Unavailable } from "./errors.js";
import type { Exchange, Listener } from "./exchange.js";
import { Failure } from "./failure.js";
import { encodePosition, type Position } from "./position.js";
import type { Progress } from "./progress.js";
import { differ } from "./route.js";
import { Queue } from "./semaphore.js";
import type { Transport } from "./transport.js";
import type { JsonRow, WatchBatch } from "./types.js";
import { backoff, onAbort, type Scope, sleep, throwIfAborted, waitFor } from "./wait.js";
import { isTransient, type Responses } from "./wire.js";

// A node sends a message every 5 seconds.
const silenceMs = 12_000;

type Item = Responses["watch"] | Failure | FlotillaError;

/** The messages of one connection. It reads only while the loop waits, which bounds its memory. */
class Stream implements Listener {
  readonly #items = new Queue<Item>();
  #wake: ((item: Item | undefined) => void) | undefined;

  message(message: Responses["watch"]): void {
    this.#push(message);
  }

  end(): void {
    this.#push(new Failure("the stream has ended"));
  }

  fail(error: Failure | FlotillaError): void {
    this.#push(error);
  }

  stall(): void {
    this.#push(new Failure(`no message for ${silenceMs} ms`));
  }

  /** Makes a waiting `next` return undefined. */
  interrupt(): void {
    this.#wake?.(undefined);
  }

  async next(scope: Scope, exchange: Exchange): Promise<Item | undefined> {
    throwIfAborted(scope);
    return (
      this.#items.shift() ??
      waitFor<Item | undefined>(scope, (done) => {
        this.#wake = done;
        exchange.resume();
        return () => {
          this.#wake = undefined;
          exchange.pause();
        };
      })
    );
  }

  #push(item: Item): void {
    if (this.#wake) this.#wake(item);
    else this.#items.push(item);
  }
}

function batchOf(events: WatchBatch<JsonRow>["events"], at: Position): WatchBatch<JsonRow> {
  return { events, version: at.version, position: encodePosition(at) };
}

/** A request for progress may have taken the position beyond the stream. */
function advance(position: Position, version: bigint): void {
  if (version > position.version) position.version = version;
}

/**
 * Yields a batch at the start, and one whenever the version advances. Once it has started, it
 * outlasts any outage. It advances `position`.
 */
export async function* watch(
  transport: Transport,
  scope: Scope,
  span: Span,
  position: Position,
  progress?: Progress,
): AsyncGenerator<WatchBatch<JsonRow>, void> {
  const { route } = transport;
  for (let [started, failures] = [false, 0]; ; failures++) {
    const stream = new Stream();
    if (progress) progress.onGap = () => stream.interrupt();
    const request = { span: encodeSpan(span), after: String(position.version) };
    const options = { stream, cluster: position.cluster };
    const answer = await transport
      .call({ scope, lane: "watch" }, "watch", request, options)
      .catch((error: unknown) => {
        if (!started || !(error instanceof Unavailable)) throw error;
      });
    if (answer) {
      const { message, exchange } = answer;
      const unlisten = onAbort(scope, () => exchange.cancel());
      try {
        throwIfAborted(scope);
        exchange.stallMs = silenceMs;
        exchange.pause();
        position.cluster ||= exchange.cluster;
        position.version ||= BigInt(message.version);
        route.noteVersion(position.cluster, BigInt(message.version));
        if (!started) yield batchOf([], position);
        started = true;
        if (yield* follow(transport, scope, stream, exchange, position, progress)) failures = 0;
      } finally {
        unlisten();
        exchange.cancel();
      }
    }
    // A proxy that cuts every stream must not cause a busy loop.
    await sleep(scope, backoff(2 ** failures));
  }
}

/** Yields the batches of one connection until it fails, and returns whether there was one. */
async function* follow(
  { route }: Transport,
  scope: Scope,
  stream: Stream,
  exchange: Exchange,
  position: Position,
  progress: Progress | undefined,
): AsyncGenerator<WatchBatch<JsonRow>, boolean> {
  let events: WatchBatch<JsonRow>["events"] = [];
  for (let advanced = false; ;) {
    while (progress?.due) {
      throwIfAborted(scope);
      advance(position, progress.due);
      yield batchOf([], position);
    }
    const item = await stream.next(scope, exchange);
    if (!item) continue;
    if (item instanceof FlotillaError && !isTransient(item)) throw item;
    if (item instanceof Error) {
      exchange.noteFailure(item, true);
      return advanced;
    }
    // A primary that is cut off would never end the stream.
    if (differ(exchange.cluster, route.cluster)) return advanced;
    for (const event of item.events) events.push(decodeEvent(event));
    if (item.version === "0") continue; // the batch has more events
    advance(position, BigInt(item.version));
    route.noteVersion(position.cluster, position.version);
    yield batchOf(events, position);
    [events, advanced] = [[], true];
  }
}

/**
 * Returns an endless iterator that ends without an error if the client is closed while it runs. Its
 * `return` also ends a pending `next`, for which that of a generator would wait.
 */
export function closable<T>(
  { closed }: Transport,
  scope: Scope,
  open: (scope: Scope) => AsyncIterable<T>,
): AsyncIterableIterator<T> {
  const left = new AbortController();
  const items = (async function* () {
    throwIfAborted(closed);
    try {
      yield* open([...scope, left.signal]);
    } catch (error) {
      const isReason = (signal: AbortSignal): boolean => signal.aborted && signal.reason === error;
      if (![...closed, left.signal].some(isReason)) throw error;
    }
  })();
  return {
    next: () => items.next(),
    return() {
      left.abort();
      return items.return(undefined);
    },
    [Symbol.asyncIterator]() {
      return this;
    },
  };
}
