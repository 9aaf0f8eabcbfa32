// One call, which is sent to one node after another until it is answered.
//
// A client cannot tell a frozen node from a slow call. So an attempt that is overdue stays open
// while the next one starts, and the first answer counts. Every request must be safe to send twice.

import * as errors from "./errors.js";
import { Exchange, type Listener } from "./exchange.js";
import { Failure, ForeignCluster, Refusal } from "./failure.js";
import type { Route } from "./route.js";
import type { Semaphore } from "./semaphore.js";
import type { Target } from "./targets.js";
import { inMicrotask } from "./timers.js";
import { after, backoff, ignore, now, onAbort, type Scope, Timer } from "./wait.js";
import { isTransient, type Path } from "./wire.js";

const maxOpenAttempts = 4;
const minAttemptMs = 10;
const maxAttemptMs = 3_600_000;
// A throttled call stays with its node for this many attempts, and then tries the next.
const throttledAttempts = 4;
// A call that fails promptly is retried this often before it counts as stuck.
const quickRetries = 3;

/** Returns when an attempt is overdue, at first. */
export function overdueAfter(timeoutMs: number): number {
  return Math.min(3000, Math.max(timeoutMs / 5, Math.min(timeoutMs / 2, 100)));
}

export interface Request {
  path: Path;
  body: string;
  scope: Scope;
  timeoutMs: number;
  overdueMs: number;
  /** The cluster that has issued the request's versions. */
  cluster: string;
  /** An attempt without an answer makes the outcome unknown. */
  writes?: boolean | undefined;
  /** It is a lock's or an election's own commit. */
  ofLock: boolean;
  /** It is the read that chooses a view's snapshot. */
  ofView?: boolean | undefined;
  /** Nodes end each attempt before the next one starts. */
  serial?: boolean | undefined;
  maxBytes?: number | undefined;
  /** Limits the attempts that have a connection of their own, until they are overdue. */
  lane: Semaphore;
  /** Takes the call once it is stuck, so that it does not keep others out of its lane. */
  stuckLane?: Semaphore | undefined;
  batching?: Batching | undefined;
  /** Receives the messages of a watch after the first. */
  stream?: Listener | undefined;
  /** Receives the call's deadline when it is first sent. A wait in a queue may have moved that. */
  onSend?: ((deadline: number) => void) | undefined;
}

export interface Batching {
  /** The calls in progress that could share a batch. */
  calls: number;
  /** When one of them was last answered. */
  progressAt: number;
  /** For lone calls and retries, which are sent on their own if that needs no wait. */
  readonly spare: Semaphore;
  add(call: Call): Attempt;
}

/** A request of its own, or a place in a batch. It has no exchange while it is queued. */
export interface Attempt {
  readonly exchange: Exchange | undefined;
  cancel(): void;
}

export interface Answer<M> {
  message: M;
  exchange: Exchange;
  /** Another attempt may have run too. */
  repeated: boolean;
}

/** These answers hold for every attempt with a request ID. */
function isFinal(error: errors.FlotillaError): boolean {
  return ["CONFLICT", "CONDITION_FAILED", "SESSION_ENDED", "REQUEST_ABORTED"].includes(error.code);
}

export class Call {
  overdueMs: number;
  /** The targets that have failed in this round. */
  tried: Target[] = [];
  /** It must not share batches with new calls, because it would keep their connections busy. */
  stuck = false;
  readonly #queuedAt = now();
  #deadline: number | undefined; // set when it is first sent
  #open: Attempt[] = []; // oldest first
  #latest: Attempt | undefined; // its failure starts the next attempt
  #slot: Semaphore | undefined;
  #fitsBatch: boolean;
  #inDoubt = false;
  #done = false;
  #failures = 0;
  #stalls = 0;
  #refused = 0; // in a row
  #refusals: Refusal[] = []; // in this round
  #reached = false; // in this round, a server was reached, and did not refuse
  #last: { target: Target; cause: Error } | undefined;
  #stopWaiting = ignore;
  #timer: Timer;
  readonly #unlisten: () => void;

  constructor(
    private readonly route: Route,
    readonly request: Request,
    private readonly resolve: (answer: Answer<object>) => void,
    private readonly reject: (error: unknown) => void,
  ) {
    this.overdueMs = request.overdueMs;
    this.#fitsBatch = request.batching !== undefined;
    this.#timer = new Timer(
      () => this.#due(),
      () => this.#expire(),
    );
    this.#unlisten = onAbort(request.scope, (reason) => this.#abort(reason));
    if (request.batching) request.batching.calls++;
    this.#beginRound();
  }

  /** Notes that an attempt is being sent, and returns the time that a node may take for it. */
  begin(): number {
    if (this.#deadline === undefined) {
      this.#deadline = this.#due();
      this.request.onSend?.(this.#deadline);
    }
    const left = Math.min(this.#deadline - now(), this.request.serial ? this.overdueMs : Infinity);
    return Math.ceil(Math.min(Math.max(left, minAttemptMs), maxAttemptMs));
  }

  succeed(attempt: Attempt, exchange: Exchange, message: object): void {
    this.#remove(attempt);
    this.#finish(true);
    exchange.noteAnswer(true);
    this.resolve({ message, exchange, repeated: this.#inDoubt });
  }

  fail(attempt: Attempt, exchange: Exchange, error: Failure | errors.FlotillaError): void {
    this.#remove(attempt);
    // New connections may have a renewed certificate.
    if (error instanceof errors.Unauthenticated) {
      error = new Refusal(errors.Unauthenticated, error.message, true);
    }
    if (error instanceof errors.FlotillaError && !isTransient(error)) {
      this.#end(error, true);
      exchange.noteAnswer(false);
      return;
    }
    // A transient error leaves a doubt too, because a proxy may have tried another node first.
    this.#inDoubt ||= exchange.mayHaveRun && !(error instanceof Failure && error.notRun);
    // At a node's limit of watches, a new connection lets a load balancer choose another node.
    const throttled = "code" in error && error.code === "OVERLOADED" && !this.request.stream;
    if (!throttled) exchange.noteFailure(error, true);
    // Only the user can correct the endpoints, so this cause counts even if it comes late.
    if (error instanceof ForeignCluster) this.#last = { target: exchange.target, cause: error };
    if (attempt === this.#latest) this.#retry(exchange.target, error, throttled);
  }

  overdue(attempt: Attempt, exchange: Exchange): void {
    const cause = new Failure(`no response in ${Math.round(now() - exchange.began)} ms`);
    exchange.noteFailure(cause, exchange.status === 0);
    if (attempt !== this.#latest) return;
    this.stuck = true;
    if (++this.#stalls % Math.max(this.route.targets.all.length, 3) === 0) this.overdueMs *= 2;
    this.#retry(exchange.target, cause, false);
  }

  /** Ends an attempt that has to give up its connection. */
  evict(attempt: Attempt): void {
    this.#remove(attempt);
    this.#inDoubt ||= attempt.exchange?.mayHaveRun ?? false;
    if (attempt !== this.#latest) return;
    this.stuck = true;
    this.#pause(backoff(++this.#failures));
  }

  /** Ends an attempt that a batch has not run, or cannot answer. */
  sendAlone(attempt: Attempt): void {
    this.#remove(attempt);
    this.#fitsBatch = false;
    if (attempt === this.#latest) this.#next();
  }

  /** A wait does not count while the calls ahead are being answered, so a burst may be long. */
  #due(): number {
    const { batching, lane, timeoutMs } = this.request;
    const { progressAt } = batching && this.#fitsBatch ? batching : lane;
    return this.#deadline ?? Math.max(this.#queuedAt, progressAt) + timeoutMs;
  }

  #beginRound(): void {
    const survey = this.route.survey(this.overdueMs);
    if (survey) this.#stopWaiting = survey.enqueue(() => this.#next());
    else this.#next();
  }

  #next(): void {
    const { batching, stuckLane } = this.request;
    this.#latest = undefined;
    if (this.route.failure) {
      this.#end(new errors.InvalidArgument(this.route.failure.message));
      return;
    }
    if (this.#deadline !== undefined && now() >= this.#deadline) return; // the timer ends the call
    if (batching && this.#fitsBatch) {
      const alone = batching.calls === 1 || this.#failures > 0;
      if (alone && batching.spare.tryAcquire()) this.#send(batching.spare);
      else this.#add(batching.add(this));
      return;
    }
    const lane = this.stuck && stuckLane ? stuckLane : this.request.lane;
    if (lane.tryAcquire()) this.#send(lane);
    else this.#stopWaiting = lane.enqueue(() => this.#send(lane));
  }

  #send(slot: Semaphore): void {
    this.#slot = slot;
    const { path, body, cluster, maxBytes, stream, serial, ofLock, ofView } = this.request;
    const timeoutMs = this.begin();
    const stallMs = this.overdueMs * (serial ? 1.1 : 1);
    const outgoing = {
      path,
      body,
      cluster,
      maxBytes,
      lockCalls: ofLock ? [0] : [],
      viewCalls: ofView ? [0] : [],
      stallMs,
      timeoutMs: stream ? undefined : timeoutMs,
    };
    const exchange = new Exchange(this.route, this.route.targets.choose(this.tried), outgoing, {
      message: (message) => {
        if (stream) exchange.listener = stream;
        this.succeed(attempt, exchange, message);
      },
      end: () => this.fail(attempt, exchange, new Failure("the response is empty")),
      fail: (error) => this.fail(attempt, exchange, error),
      stall: () => {
        this.overdue(attempt, exchange);
        this.route.linger({
          isOpen: () => this.#open.includes(attempt),
          close: () => {
            this.evict(attempt);
            exchange.cancel();
          },
        });
      },
    });
    const attempt = { exchange, cancel: () => exchange.cancel() };
    this.#add(attempt);
  }

  #add(attempt: Attempt): void {
    this.#latest = attempt;
    if (this.#open.push(attempt) > maxOpenAttempts) this.#cancelOldest();
  }

  #remove(attempt: Attempt): void {
    this.#open = this.#open.filter((each) => each !== attempt);
  }

  #cancelOldest(): void {
    const attempt = this.#open.shift();
    attempt?.cancel();
    this.#inDoubt ||= attempt?.exchange?.mayStillRun ?? false;
  }

  #retry(target: Target, cause: Error, throttled: boolean): void {
    this.#releaseSlot(); // calls take turns, so those at a lost range cannot keep a lane
    if (++this.#failures > quickRetries) this.stuck = true;
    const unreachable = cause instanceof Failure && cause.unreachable;
    // An attempt that the deadline cuts short says little, and so does a closed port.
    const telling = now() < this.#due() && !(unreachable && this.#last?.cause instanceof Refusal);
    const hides = this.#last?.cause instanceof ForeignCluster;
    if (!this.#last || (telling && !hides)) this.#last = { target, cause };
    if (cause instanceof Refusal) this.#refusals.push(cause);
    else this.#reached ||= !unreachable;
    if (!throttled || this.#failures % throttledAttempts === 0) this.tried.push(target);

    const targets = this.route.targets.all;
    const endsRound = targets.every((each) => this.tried.includes(each));
    if (this.#isRefused(cause, endsRound, targets.length)) return;
    if (endsRound) [this.tried, this.#refusals, this.#reached] = [[], [], false];
    if (endsRound || throttled) this.#pause(backoff(this.#failures));
    else this.#next();
  }

  /** Ends the call if its refusals are definite. */
  #isRefused(cause: Error, endsRound: boolean, targets: number): boolean {
    const refusal = this.#refusals.at(-1);
    if (cause instanceof Refusal) this.#refused++;
    // A few bad certificates must not end a call while most nodes are restarting.
    const byMost = endsRound && !this.#reached && 2 * this.#refusals.length >= targets;
    if (refusal && (refusal.ofClient || byMost) && this.#refused >= refusal.tries) {
      const target = this.#last?.target;
      const hint = refusal.ofClient ? "" : (target?.endpoint.hint ?? "");
      this.#end(new refusal.kind(`${String(target)}: ${refusal.message}${hint}`));
    } else if (endsRound && !byMost && !refusal?.ofClient) {
      this.#refused = 0;
    }
    return this.#done;
  }

  #pause(ms: number): void {
    this.#latest = undefined;
    const timer = after(ms, () => this.#beginRound());
    this.#stopWaiting = () => timer.cancel();
  }

  #expire(): void {
    if (this.#open.some((attempt) => attempt.exchange?.transferring)) {
      this.#timer = after(100, () => this.#expire());
      return;
    }
    const { target, cause } = this.#last ?? { target: this.#open[0]?.exchange?.target };
    const reason = target
      ? `last error, from ${String(target)}: ${cause?.message ?? "no response"}${target.endpoint.hint}`
      : "earlier calls got none either";
    const message = `no answer within ${Math.round(this.request.timeoutMs)} ms; ${reason}`;
    this.#finish();
    const kind = this.#inDoubt && this.request.writes ? errors.OutcomeUnknown : errors.Unavailable;
    this.reject(new kind(message, { cause }));
  }

  /** The reason is a FlotillaError if the client was closed, or the signal is that of a lock. */
  #abort(reason: unknown): void {
    if (!this.route.closed) for (const { exchange } of this.#open) exchange?.noteCancellation();
    if (reason instanceof errors.FlotillaError) {
      this.#end(reason);
    } else {
      this.#finish();
      this.reject(reason);
    }
  }

  #end(error: errors.FlotillaError, answered = false): void {
    this.#finish(answered);
    const final = answered && isFinal(error);
    if (this.#inDoubt && this.request.writes && !final && !error.maybeApplied) {
      const message = `an attempt got no answer, then: ${error.message}`;
      error = new errors.OutcomeUnknown(message, { cause: error });
    }
    this.reject(error);
  }

  #finish(answered = false): void {
    this.#done = true;
    this.#timer.cancel();
    this.#unlisten();
    this.#stopWaiting();
    while (this.#open.length > 0) this.#cancelOldest();
    const { batching, lane } = this.request;
    if (batching) batching.calls--;
    if (batching && answered) batching.progressAt = now();
    // An overdue call has given up its slot, but its answer still shows that the lane moves.
    if (answered && !this.#fitsBatch) lane.progressAt = now();
    this.#releaseSlot();
  }

  #releaseSlot(): void {
    const slot = this.#slot;
    this.#slot = undefined;
    // Later, so that the next call reuses the connection, and is not sent if it was aborted too.
    if (slot) inMicrotask(() => slot.release());
  }
}
