// What the calls of a client share: its targets, and the clusters that it has reached there.
//
// A client moves only to a cluster that names its own as a predecessor, as after a promotion. Any
// other is a failed endpoint. The old cluster may have gone on issuing versions, so each request
// names the cluster of its own. An empty ID is unknown, as when a proxy drops the header.

import { Credentials } from "./credentials.js";
import type { InvalidArgument } from "./errors.js";
import { type Lineage, Survey } from "./survey.js";
import { type Target, Targets } from "./targets.js";
import type { ClientOptions } from "./types.js";
import { ignore, sleep } from "./wait.js";

const defaultTimeoutMs = 30_000;
// How long answers from a new cluster wait for the sessions to learn whether they exist there.
const renewalMs = 1000;
// The longest round trip for which the timeouts of sessions and locks allow: 300 ms to the node, and
// as much from there to the leader.
const maxRoundTripMs = 600;
// No cluster has this ID, so each refuses the versions that come with it.
const ambiguous = "0000000000000000";

// With more overdue requests than this, the oldest gives up its connection.
const maxLingering = 128;

/** A request that is overdue, but may still be answered. */
interface Lingering {
  isOpen(): boolean;
  close(): void;
}

export function differ(one: string, other: string): boolean {
  return one !== other && one !== "" && other !== "";
}

export class Route {
  readonly timeoutMs: number;
  readonly credentials: Credentials;
  readonly targets: Targets;
  closed = false;
  /** A call was answered, perhaps through a proxy that hides the cluster. */
  answered = false;
  /** Set for good if the endpoints lead to unrelated clusters. */
  failure: InvalidArgument | undefined;
  /** The cluster supports single-use request IDs. */
  singleUse = false;
  /** The client's cluster. */
  cluster = "";
  /** Each sends a session's keep-alive, and never rejects. */
  readonly sessions = new Set<() => Promise<unknown>>();
  /** Set while the sessions find out whether they exist in a new cluster. */
  renewal: Promise<void> | undefined;
  /** To the leader of the sessions. It is 0 before the first session. */
  roundTripMs = 0;
  #lingering: Lingering[] = [];
  #survey: Survey | undefined;
  readonly #newest = new Map<string, bigint>();
  readonly #log: ((message: string) => unknown) | undefined;

  constructor(endpoints: unknown, options: ClientOptions) {
    this.timeoutMs = options.timeoutMs ?? defaultTimeoutMs;
    this.#log = options.log;
    this.credentials = new Credentials(options, (message) => this.log(message));
    this.targets = new Targets(endpoints, this.credentials);
  }

  /** The application's function runs later, so that it can neither fail nor reenter a call. */
  log(message: string): void {
    if (this.#log) Promise.resolve(message).then(this.#log).catch(ignore);
  }

  /** Returns the survey for which a call has to wait before a round of attempts, if any. */
  survey(waitMs: number): Survey | undefined {
    if (this.#survey?.concluded === false) return this.#survey;
    if (this.cluster || this.answered || this.failure || this.targets.isSingle) return undefined;
    this.#survey?.cancel();
    return (this.#survey = new Survey(this.targets, waitMs, (result) => {
      if (typeof result !== "string") this.failure ??= result;
      else if (result) this.#moveTo(result);
    }));
  }

  /** Closes the connections that no call is using. */
  disconnect(): void {
    this.#survey?.cancel();
    this.targets.disconnect();
  }

  linger(request: Lingering): void {
    this.#lingering = [...this.#lingering, request].filter((each) => each.isOpen());
    if (this.#lingering.length > maxLingering) this.#lingering.shift()?.close();
  }

  /** Notes how long a session's call has taken. A slow one is more likely a failover. */
  noteRoundTrip(ms: number): void {
    this.roundTripMs = Math.min(ms, 2 * this.roundTripMs || maxRoundTripMs, maxRoundTripMs);
  }

  /** Notes an answer that a call has accepted, from a cluster that it did not expect. */
  noteCluster(lineage: Lineage, target: Target): void {
    if (!lineage.cluster) return;
    this.#survey?.noteAnswer(lineage, target);
    this.#moveTo(lineage.cluster);
  }

  #moveTo(cluster: string): void {
    const previous = this.cluster;
    this.cluster = cluster;
    if (!differ(cluster, previous)) return;
    this.log(`cluster ${cluster} has replaced cluster ${previous}`);
    this.targets.disconnect();
    const renewed = Promise.all([...this.sessions].map((renew) => renew()));
    const ms = renewalMs + 3 * this.roundTripMs; // for a new connection
    const renewal = Promise.race([renewed, sleep([], ms, false)]).then(() => {
      if (this.renewal === renewal) this.renewal = undefined;
    });
    this.renewal = renewal;
  }

  noteVersion(cluster: string, version: bigint): void {
    if (cluster && version > (this.#newest.get(cluster) ?? 0n)) this.#newest.set(cluster, version);
  }

  /** Returns the cluster of an application's version: the only one that was seen to reach it. */
  origin(version: bigint): string {
    if (version === 0n) return "";
    const reached = [...this.#newest].filter(([, newest]) => newest >= version);
    return reached.length > 1 ? ambiguous : (reached[0]?.[0] ?? "");
  }
}
