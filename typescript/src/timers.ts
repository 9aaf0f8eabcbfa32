// The real timers and clock, even while a test of the application has replaced them with fakes.
// The network does not follow a fake clock, and a fake timer that is discarded would leave the
// client waiting for good.

import { performance } from "node:perf_hooks";
import builtin from "node:timers";
import { MessageChannel, type MessagePort } from "node:worker_threads";

export const now: () => number = performance.now.bind(performance);

type Timers = Pick<typeof builtin, "setTimeout" | "clearTimeout" | "setImmediate">;

/** The fakes of node:test have other names, and those of Sinon, Jest and Vitest have a clock. */
function realTimers(): Timers | undefined {
  const { setTimeout, clearTimeout, setImmediate } = builtin;
  const timers = { setTimeout, clearTimeout, setImmediate };
  const isReal = Object.entries(timers).every(([name, f]) => f.name === name && !("clock" in f));
  return isReal ? timers : undefined;
}

/** It is undefined if the package was loaded under fakes, until those are removed. */
let real = realTimers();

// setTimeout fires at once if it is given more.
const maxTimeoutMs = 2 ** 31 - 1;
// A substitute that is cancelled takes memory until its time is up.
const maxSubstituteMs = 1000;

/** An atomic wait does not keep the process alive, so a port does that for the substitutes. */
let keepAlive: { port: MessagePort; holders: Set<unknown> } | undefined;

/** A timer without the timer functions: an atomic wait that nothing notifies. */
function startSubstitute(ms: number, run: () => void, keepsProcessAlive: boolean): () => void {
  const { port, holders } = (keepAlive ??= {
    port: new MessageChannel().port1.on("message", () => undefined),
    holders: new Set(),
  });
  let cancelled = false;
  const cancel = (): void => {
    cancelled = true;
    holders.delete(cancel);
    if (holders.size === 0) port.unref();
  };
  if (keepsProcessAlive) holders.add(cancel);
  if (holders.size > 0) port.ref();
  else port.unref();
  const cell = new Int32Array(new SharedArrayBuffer(4));
  const { value } = Atomics.waitAsync(cell, 0, 0, Math.min(Math.max(ms, 1), maxSubstituteMs));
  void Promise.resolve(value).then(() => {
    if (cancelled) return;
    cancel();
    run();
  });
  return cancel;
}

/** Like setTimeout, but a long timer may fire early. Returns a function that cancels it. */
export function startTimer(ms: number, run: () => void, keepsProcessAlive: boolean): () => void {
  if (!(real ??= realTimers())) return startSubstitute(ms, run, keepsProcessAlive);
  const { setTimeout, clearTimeout } = real;
  const handle = setTimeout(run, Math.min(ms, maxTimeoutMs));
  if (!keepsProcessAlive) handle.unref();
  return () => clearTimeout(handle);
}

/** Like setImmediate. */
export function afterInput(run: () => void): void {
  if ((real ??= realTimers())) real.setImmediate(run);
  else startSubstitute(0, run, true);
}

/** Like queueMicrotask, which may be fake too. */
export function inMicrotask(run: () => void): void {
  void Promise.resolve().then(run);
}
