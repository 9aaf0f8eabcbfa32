// Sessions, and their keep-alives.

import { overdueAfter } from "./call.js";
import { SessionEnded } from "./errors.js";
import { checkResult } from "./options.js";
import type { Transport } from "./transport.js";
import type * as types from "./types.js";
import {
  after,
  ignore,
  isAborted,
  now,
  onAbort,
  type Scope,
  sleep,
  throwIfAborted,
  Timer,
  waitFor,
} from "./wait.js";

const defaultTtlMs = 10_000;
// The clocks of the client and of a node may each run 2.5% fast or slow.
const trustedShare = 0.95;
// Bounds how long it takes to notice that someone else has ended the session.
const maxIntervalMs = 5000;
const maxVerifyMs = 3000;
const maxVerifyOverdueMs = 1500;
const maxOverdueMs = 3000;
const retryMs = 500;
// How long the caller waits for the end of its session, normally and after an abort.
const exitMs = 4000;
const abortedExitMs = 1000;
// It waits at least for a new connection, and for the end of a session across regions.
const exitRoundTrips = 8;

export class Session implements types.Session {
  /** Aborts when the session may have ended. */
  readonly ended: AbortSignal;
  /** After its end: how many of its keys had been deleted or overwritten, if a node has said so. */
  overwrittenKeys: number | undefined;
  /** Set if it may have ended before its function did. It is final once `run` has returned. */
  loss: SessionEnded | undefined;
  readonly #ender = new AbortController();
  /** Also aborts with the caller's signal, which asks the function to return. */
  readonly #stopper = new AbortController();
  readonly #transport: Transport;
  readonly #ttlMs: number;
  readonly #cleanups: (() => void)[] = [];
  #until: number;
  #failure = "the process or its event loop was paused";

  private constructor(
    transport: Transport,
    readonly id: bigint,
    ttlMs: number,
    askedAt: number,
  ) {
    this.ended = this.#ender.signal;
    this.#transport = transport;
    this.#ttlMs = ttlMs;
    this.#until = askedAt + ttlMs * trustedShare;
  }

  /** Keeps a session alive while a function runs. Its end never replaces the function's result. */
  static async run<T>(
    transport: Transport,
    scope: Scope,
    { ttlMs = defaultTtlMs, name = "" }: types.SessionOptions,
    run: (session: Session) => T | PromiseLike<T>,
  ): Promise<T> {
    const session = await Session.#create(transport, scope, Math.ceil(ttlMs), name.toWellFormed());
    try {
      throwIfAborted(scope);
      session.#start(scope);
      return checkResult(await run(session));
    } finally {
      session.#checkExpiry();
      if (session.ended.aborted) session.loss = session.ended.reason as SessionEnded;
      session.#end(new SessionEnded("the session's function has returned"));
      const ms = Math.max(
        isAborted(scope) ? abortedExitMs : exitMs,
        exitRoundTrips * transport.route.roundTripMs,
      );
      await waitFor<unknown>([], (done) => {
        const timer = after(ms, () => done(undefined)); // the call may also wait in a queue
        void session.#delete(ms).then(done);
        return () => timer.cancel();
      });
    }
  }

  static async #create(
    transport: Transport,
    scope: Scope,
    ttlMs: number,
    name: string,
  ): Promise<Session> {
    const { timeoutMs } = transport.route;
    for (const deadline = now() + timeoutMs; ;) {
      const askedAt = now();
      const { message } = await transport.call({ scope, lane: "lock" }, "create-session", {
        ttl_ms: ttlMs,
        name,
      });
      transport.route.noteRoundTrip(now() - askedAt);
      const session = new Session(transport, BigInt(message.session), ttlMs, askedAt);
      try {
        // The creation may have taken much of the TTL.
        if (session.#pauseMs() === 0) await session.#keepAlive(scope, timeoutMs);
        return session;
      } catch (error) {
        if (!(error instanceof SessionEnded) || now() >= deadline) throw error;
      }
    }
  }

  get signal(): AbortSignal {
    this.#checkExpiry(); // the timer is late if the event loop was blocked
    return this.#stopper.signal;
  }

  get #name(): string {
    return `session ${this.id.toString(16).padStart(16, "0")}`;
  }

  /** How often its lock reads its keys. With one failover, that fits a keep-alive interval. */
  get verifyMs(): number {
    return Math.min(this.#ttlMs / 7, maxVerifyMs);
  }

  /** When such a read also tries another node. */
  get verifyOverdueMs(): number {
    return this.#overdueMs(maxVerifyOverdueMs);
  }

  /** Returns when a call for the session also tries another node, with time left for that. */
  #overdueMs(limit: number): number {
    const { roundTripMs } = this.#transport.route;
    return Math.max(Math.min(this.#ttlMs / 10, limit), Math.min(2 * roundTripMs, this.#ttlMs / 3));
  }

  /** Ends the session of a lock that was lost. The log omits the reason, which has a key. */
  loseLock(reason: SessionEnded): void {
    this.#lose("its lock's keys were deleted or overwritten, or someone has ended it", reason);
  }

  #start(scope: Scope): void {
    const { closed, route } = this.#transport;
    // An extra keep-alive, because the regular one may be stuck at a cluster that was replaced.
    const renew = (): Promise<boolean> => this.#renew();
    const expiry = new Timer(
      () => this.#until,
      () => this.#checkExpiry(),
    );
    route.sessions.add(renew);
    this.#cleanups.push(
      onAbort(closed, () => this.#end(new SessionEnded("the session's client was closed"))),
      onAbort(scope, (reason) => this.#stopper.abort(reason)),
      () => route.sessions.delete(renew),
      () => expiry.cancel(),
    );
    this.#keepRenewing().catch(ignore); // it ends with the session
  }

  async #keepRenewing(): Promise<never> {
    for (let renewed = true; ; renewed = await this.#renew()) {
      await sleep([this.ended], renewed ? this.#pauseMs() : retryMs);
    }
  }

  #pauseMs(): number {
    return Math.min(Math.max(this.#until - (this.#ttlMs * 2) / 3 - now(), 0), maxIntervalMs);
  }

  async #renew(): Promise<boolean> {
    const paused = this.#failure;
    this.#checkExpiry();
    try {
      this.#failure = "no node has answered";
      await this.#keepAlive([this.ended], this.#until - now());
      this.#failure = paused;
      return true;
    } catch (error) {
      // Even a refused certificate may be replaced in time.
      if (error instanceof SessionEnded) this.#lose(error.message);
      else this.#failure = String(error);
      return false;
    }
  }

  async #keepAlive(scope: Scope, timeoutMs: number): Promise<void> {
    const askedAt = now();
    const overdueMs = this.#overdueMs(maxOverdueMs);
    const request = { session: String(this.id) };
    const options = { timeoutMs, overdueMs };
    await this.#transport.call({ scope, lane: "session" }, "keep-alive", request, options);
    this.#transport.route.noteRoundTrip(now() - askedAt);
    this.#until = Math.max(this.#until, askedAt + this.#ttlMs * trustedShare);
  }

  #checkExpiry(): void {
    if (now() >= this.#until) {
      this.#lose(`no keep-alive was acknowledged within the TTL: ${this.#failure}`);
    }
  }

  #lose(reason: string, error?: SessionEnded): void {
    if (this.ended.aborted) return;
    const message = `${this.#name} has ended: ${reason}`;
    this.#transport.route.log(message);
    this.#end(error ?? new SessionEnded(message));
  }

  #end(reason: SessionEnded): void {
    for (const cleanup of this.#cleanups.splice(0)) cleanup();
    this.#stopper.abort(reason);
    this.#ender.abort(reason);
  }

  /** Ends the session in the cluster. If that fails, it goes on in the background until the TTL. */
  async #delete(timeoutMs: number): Promise<void> {
    const { closed, route } = this.#transport;
    try {
      const request = { session: String(this.id) };
      const limit = Math.min(timeoutMs, route.timeoutMs);
      // A second attempt would conflict with the first, but must have time to start.
      const expectedMs = Math.min(exitRoundTrips * route.roundTripMs, (limit * 2) / 3);
      const options = { timeoutMs: limit, overdueMs: Math.max(overdueAfter(limit), expectedMs) };
      const context = { scope: closed, lane: "lock" } as const;
      const answer = await this.#transport.call(context, "end-session", request, options);
      const { overwrittenKeys } = answer.exchange;
      if (overwrittenKeys !== undefined) this.overwrittenKeys = Number(overwrittenKeys);
      // Neither its TTL nor another attempt of this call explains that it is gone.
      if (!answer.message.found && !answer.repeated && now() < this.#until) {
        this.loss ??= new SessionEnded(`${this.#name} was ended by someone else`);
      }
    } catch (error) {
      if (isAborted(closed) || now() >= this.#until) return;
      route.log(
        `the end of session ${this.id.toString(16)} is retried in the background: ${String(error)}`,
      );
      sleep(closed, retryMs, false).then(() => this.#delete(exitMs), ignore);
    }
  }
}
