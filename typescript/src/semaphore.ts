// Limits on concurrent work. Waiters are served in order, and may leave at any time.

import { now, type Scope, throwIfAborted, Timer, waitFor } from "./wait.js";

interface Link<T> {
  value: T;
  previous: Link<T> | undefined;
  next: Link<T> | undefined;
}

/** A linked list, because taking the first element of an Array or a Set is not constant time. */
export class Queue<T> {
  #first: Link<T> | undefined;
  #last: Link<T> | undefined;

  get first(): T | undefined {
    return this.#first?.value;
  }

  /** Appends a value, and returns a function that removes it if it is still there. */
  push(value: T): () => void {
    const link: Link<T> = { value, previous: this.#last, next: undefined };
    if (this.#last) this.#last.next = link;
    else this.#first = link;
    this.#last = link;
    return () => this.#remove(link);
  }

  *[Symbol.iterator](): Iterator<T> {
    for (let link = this.#first; link; link = link.next) yield link.value;
  }

  shift(): T | undefined {
    const link = this.#first;
    if (link) this.#remove(link);
    return link?.value;
  }

  #remove(link: Link<T>): void {
    if (link.previous) link.previous.next = link.next;
    else if (this.#first === link) this.#first = link.next;
    else return;
    if (link.next) link.next.previous = link.previous;
    else this.#last = link.previous;
    link.previous = link.next = undefined;
  }
}

/** Returns when a wait ends. It is given the time at which a holder last completed its work. */
export type Deadline = (progressAt: number) => number;

export class Semaphore {
  progressAt = -Infinity;
  #taken = 0;
  readonly #waiters = new Queue<() => void>();

  constructor(private readonly slots: number) {}

  get idle(): boolean {
    return this.#taken === 0;
  }

  get full(): boolean {
    return this.#taken === this.slots;
  }

  tryAcquire(): boolean {
    if (this.full) return false;
    this.#taken++;
    return true;
  }

  /** After tryAcquire has failed, calls `grant` with a slot. The result ends the wait. */
  enqueue(grant: () => void): () => void {
    return this.#waiters.push(grant);
  }

  /** Returns false if there is still no slot at the deadline. */
  async acquire(scope: Scope, until: Deadline = () => Infinity): Promise<boolean> {
    throwIfAborted(scope);
    if (this.tryAcquire()) return true;
    const deadline = (): number => until(this.progressAt);
    if (now() >= deadline()) return false;
    return waitFor(scope, (done) => {
      const leave = this.enqueue(() => done(true));
      const timer = new Timer(deadline, () => done(false));
      return () => {
        leave();
        timer.cancel();
      };
    });
  }

  /** Returns a function that releases a slot, however often it is called. */
  releaser(): Release {
    let held = true;
    return (completed) => {
      if (held) this.release(completed);
      held = false;
    };
  }

  release(completed = false): void {
    if (completed) this.progressAt = now();
    const grant = this.#waiters.shift();
    if (grant) grant();
    else this.#taken--;
  }
}

export type Release = (completed?: boolean) => void;

/** A semaphore for each key that is in use. */
export class Semaphores {
  readonly #all = new Map<string, Semaphore>();

  constructor(private readonly slots: number) {}

  isFull(key: string): boolean {
    return this.#all.get(key)?.full ?? false;
  }

  /** Takes a slot of a key that is not full. */
  take(key: string): Release {
    const semaphore = this.#all.get(key) ?? new Semaphore(this.slots);
    this.#all.set(key, semaphore);
    semaphore.tryAcquire();
    return this.#releaser(key, semaphore);
  }

  /** Returns undefined if there is still no slot at the deadline. */
  async acquire(key: string, scope: Scope, deadline: Deadline): Promise<Release | undefined> {
    throwIfAborted(scope);
    const semaphore = this.#all.get(key);
    if (!semaphore) return this.take(key);
    return (await semaphore.acquire(scope, deadline)) ? this.#releaser(key, semaphore) : undefined;
  }

  #releaser(key: string, semaphore: Semaphore): Release {
    const release = semaphore.releaser();
    return (completed) => {
      release(completed);
      if (semaphore.idle && this.#all.get(key) === semaphore) this.#all.delete(key);
    };
  }
}
