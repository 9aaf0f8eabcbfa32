// How a new client with several addresses chooses its cluster.
//
// It cannot know which of two unrelated clusters is the right one, and whichever answered first
// would keep it. So its first calls wait while it asks all addresses, and it fails if they disagree.

import type { ClientRequest, IncomingMessage } from "node:http";

import { InvalidArgument } from "./errors.js";
import { Queue } from "./semaphore.js";
import type { Target, Targets } from "./targets.js";
import { ignore, now, Timer } from "./wait.js";

// After the first response, calls wait this long for the others. A node may be frozen.
const graceMs = 250;
// A later response still counts.
const maxProbeMs = 3000;

/** What a node says about its cluster in each response. */
export interface Lineage {
  /** It is empty if the response is not a node's, or a proxy has dropped the header. */
  cluster: string;
  /** The clusters from which it has taken over. */
  predecessors: string[];
}

export function lineageOf({ headers }: IncomingMessage): Lineage {
  const predecessors = headers["flotilla-predecessors"];
  return {
    cluster: String(headers["flotilla-cluster"] ?? ""),
    predecessors: predecessors
      ? String(predecessors)
          .trim()
          .split(/\s*,\s*/)
      : [],
  };
}

export function follows({ cluster, predecessors }: Lineage, earlier: string): boolean {
  return cluster === earlier || predecessors.includes(earlier);
}

interface Finding extends Lineage {
  target: Target;
  serving: boolean;
}

/** Returns the cluster that has taken over from all the others, or "" if that does not serve. */
function choose(findings: Finding[]): string | InvalidArgument {
  const heads = findings.filter((one) => findings.every((other) => follows(one, other.cluster)));
  // After a failback, two clusters may name each other.
  if (heads.length > 0) return heads.find((each) => each.serving)?.cluster ?? "";
  const clusters = new Map(findings.map(({ cluster, target }) => [cluster, target]));
  const list = [...clusters].map(([cluster, target]) => `${cluster} at ${String(target)}`);
  return new InvalidArgument(
    `the endpoints lead to unrelated clusters, ${list.join(" and ")}: correct the endpoints or stop the wrong node, and create a new client`,
  );
}

export class Survey {
  /** Calls no longer wait for it. */
  concluded = false;
  readonly #began = now();
  readonly #findings: Finding[] = [];
  readonly #waiters = new Queue<() => void>();
  readonly #probes = new Map<Target, ClientRequest>();
  readonly #timers: Timer[];
  #lookups: number;
  #cancelled = false;
  #due: number;

  /** @param report Receives the result, and again after each late response. */
  constructor(
    private readonly targets: Targets,
    waitMs: number,
    private readonly report: (result: string | InvalidArgument) => void,
  ) {
    this.#due = this.#began + waitMs;
    const end = this.#began + Math.max(waitMs, maxProbeMs);
    // The calls that wait keep the process alive.
    this.#timers = [new Timer(() => end, this.cancel.bind(this), false)];
    this.#concludeBy(this.#due);
    this.#lookups = targets.endpoints.length;
    for (const endpoint of targets.endpoints) {
      void endpoint.lookedUp().then(() => {
        this.#lookups--;
        if (!this.#cancelled && !targets.isSingle) for (const t of endpoint.targets) this.#probe(t);
        this.#concludeIfComplete();
      });
    }
  }

  /** Calls `resume` at the conclusion. The result ends the wait. */
  enqueue(resume: () => void): () => void {
    return this.#waiters.push(resume);
  }

  /** Notes the cluster that has answered a call, which a late response must agree with too. */
  noteAnswer(lineage: Lineage, target: Target): void {
    if (!this.#cancelled) this.#findings.unshift({ ...lineage, target, serving: true });
  }

  cancel(): void {
    this.#cancelled = true;
    this.#conclude();
    for (const timer of this.#timers) timer.cancel();
    for (const request of this.#probes.values()) request.destroy();
    this.#probes.clear();
  }

  #probe(target: Target): void {
    const end = (response?: IncomingMessage): void => {
      const request = this.#probes.get(target);
      if (!this.#probes.delete(target)) return;
      request?.destroy();
      this.#note(target, response);
      this.#concludeIfComplete();
    };
    try {
      const request = target.request("GET", "/healthz", { Connection: "close" });
      this.#probes.set(target, request);
      request.on("socket", (socket) => (this.#cancelled ? socket.destroy() : socket.unref()));
      request.on("response", (response) => end(response.on("error", ignore)));
      request.on("error", () => end()).end();
    } catch {
      this.#note(target); // the call's own attempt reports the reason
    }
  }

  #note(target: Target, response?: IncomingMessage): void {
    const serving = response?.statusCode === 200;
    if (!serving) this.targets.noteFailure(target, this.#began, false);
    const lineage = response && lineageOf(response);
    if (response && !this.concluded) this.#concludeBy(now() + graceMs);
    // A standby is no rival of its primary. A cluster that is merely unavailable may be the right one.
    if (!lineage?.cluster || response?.headers["flotilla-standby"] === "true") return;
    this.#findings.push({ ...lineage, target, serving });
    if (this.concluded) this.report(choose(this.#findings));
  }

  #concludeBy(time: number): void {
    if (time > this.#due) return;
    this.#due = time;
    this.#timers.push(new Timer(() => time, this.#conclude.bind(this), false));
  }

  #concludeIfComplete(): void {
    if (this.#lookups === 0 && this.#probes.size === 0) this.cancel();
  }

  #conclude(): void {
    if (this.concluded) return;
    this.concluded = true;
    for (const silent of this.#probes.keys()) this.targets.noteFailure(silent, this.#began, false);
    if (this.#findings.length > 0) this.report(choose(this.#findings));
    for (let resume; (resume = this.#waiters.shift());) resume();
  }
}
