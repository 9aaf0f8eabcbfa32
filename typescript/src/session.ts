// Sessions, and their keep-alives.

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
const maxOverdueMs = 3000;
const retryMs = 500;
// How long the caller waits for the end of its session, normally and after an abort.
const exitMs = 4000;
const abortedExitMs = 1000;

export class Session implements types.Session {
  /** Aborts when the session may have ended. */
  readonly ended: AbortSignal;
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
      session.#end(new SessionEnded("the session's function has returned"));
      const ms = isAborted(scope) ? abortedExitMs : exitMs;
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
    const overdueMs = Math.min(this.#ttlMs / 10, maxOverdueMs); // leaves time for the other nodes
    const request = { session: String(this.id) };
    const options = { timeoutMs, overdueMs };
    await this.#transport.call({ scope, lane: "session" }, "keep-alive", request, options);
    this.#until = Math.max(this.#until, askedAt + this.#ttlMs * trustedShare);
  }

  #checkExpiry(): void {
    if (now() >= this.#until) {
      this.#lose(`no keep-alive was acknowledged within the TTL: ${this.#failure}`);
    }
  }

  #lose(reason: string): void {
    if (this.ended.aborted) return;
    const message = `session ${this.id.toString(16).padStart(16, "0")} has ended: ${reason}`;
    this.#transport.route.log(message);
    this.#end(new SessionEnded(message));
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
      const options = { timeoutMs: Math.min(timeoutMs, route.timeoutMs) };
      await this.#transport.call({ scope: closed, lane: "lock" }, "end-session", request, options);
    } catch (error) {
      if (isAborted(closed) || now() >= this.#until) return;
      route.log(
        `the end of session ${this.id.toString(16)} is retried in the background: ${String(error)}`,
      );
      sleep(closed, retryMs, false).then(() => this.#delete(exitMs), ignore);
    }
  }
}
