// What the calls of a client share: its targets, and the clusters that it has reached there.
//
// A promotion or a restore puts another cluster at the endpoints. The old one may have gone on
// issuing versions, so each request names the cluster of its own. An empty ID is unknown, as when a
// proxy drops the header.

import { Credentials } from "./credentials.js";
import { UndefinedOptions } from "./options.js";
import { Targets } from "./targets.js";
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
  readonly undefinedOptions: UndefinedOptions;
  closed = false;
  /** The cluster supports single-use request IDs. */
  singleUse = false;
  /** The last cluster to answer. */
  cluster = "";
  /** Each sends a session's keep-alive, and never rejects. */
  readonly sessions = new Set<() => Promise<unknown>>();
  /** Set while the sessions find out whether they exist in a new cluster. */
  renewal: Promise<void> | undefined;
  /** To the leader of the sessions. It is 0 before the first session. */
  roundTripMs = 0;
  #lingering: Lingering[] = [];
  readonly #newest = new Map<string, bigint>();
  readonly #log: ((message: string) => unknown) | undefined;

  constructor(endpoints: unknown, options: ClientOptions) {
    this.timeoutMs = options.timeoutMs ?? defaultTimeoutMs;
    this.#log = options.log;
    this.undefinedOptions = new UndefinedOptions(options.strictUndefined ?? false);
    this.credentials = new Credentials(options, (message) => this.log(message));
    this.targets = new Targets(endpoints, this.credentials);
  }

  /** The application's function runs later, so that it can neither fail nor reenter a call. */
  log(message: string): void {
    if (this.#log) Promise.resolve(message).then(this.#log).catch(ignore);
  }

  linger(request: Lingering): void {
    this.#lingering = [...this.#lingering, request].filter((each) => each.isOpen());
    if (this.#lingering.length > maxLingering) this.#lingering.shift()?.close();
  }

  /** Notes how long a session's call has taken. A slow one is more likely a failover. */
  noteRoundTrip(ms: number): void {
    this.roundTripMs = Math.min(ms, 2 * this.roundTripMs || maxRoundTripMs, maxRoundTripMs);
  }

  noteCluster(cluster: string): void {
    const previous = this.cluster;
    this.cluster = cluster || previous;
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
