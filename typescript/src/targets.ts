// The endpoints, their addresses, and the choice between them.

import dns from "node:dns";
import http from "node:http";
import https from "node:https";
import { isIP } from "node:net";

import type { Credentials } from "./credentials.js";
import { describe } from "./data.js";
import { InvalidArgument } from "./errors.js";
import { now } from "./wait.js";

/** The `--api` port of "make cluster" and of the Kubernetes manifest. */
export const usualPort = 7241;
// Many load balancers forget a connection after a minute.
const maxIdleMs = 50_000;
const maxIdleConnections = 128;
// A name is looked up again after a failure, and otherwise at the longer interval.
const minLookupMs = 200;
const maxLookupMs = 30_000;

/** One address of an endpoint. Until the name has been looked up, it is the name itself. */
export class Target {
  /** The random start spreads clients over the targets. */
  failedAt = -Math.random();
  refusedBatchAt = -Infinity;
  #agent: http.Agent | undefined;
  #silentMs = 0;
  #countedUntil = -Infinity;

  constructor(
    readonly endpoint: Endpoint,
    readonly address: string,
  ) {}

  /** The agent has no limit on sockets, because the callers have theirs. */
  get agent(): http.Agent {
    const options = { keepAlive: true, maxFreeSockets: maxIdleConnections, timeout: maxIdleMs };
    return (this.#agent ??= this.endpoint.tls
      ? new https.Agent({ ...options, ...this.endpoint.credentials.pems() })
      : new http.Agent(options));
  }

  request(method: string, path: string, headers: http.OutgoingHttpHeaders): http.ClientRequest {
    const { endpoint, agent, address: host } = this;
    headers.Host = endpoint.authority;
    const options: https.RequestOptions = {
      agent,
      headers,
      host,
      port: endpoint.port,
      method,
      path,
    };
    if (endpoint.tls && endpoint.isName) options.servername = endpoint.host;
    return (endpoint.tls ? https : http).request(options);
  }

  /**
   * Counts a wait that ends now without an answer, and returns the total since the last answer.
   * Waits that overlap count once, so that cancelling many calls together proves nothing.
   */
  addSilence(since: number): number {
    const from = Math.max(since, this.#countedUntil);
    this.#countedUntil = now();
    return (this.#silentMs += this.#countedUntil - from);
  }

  endSilence(): void {
    [this.#silentMs, this.#countedUntil] = [0, now()];
  }

  /** Closes the idle connections now, and the others when their requests end. */
  disconnect(): void {
    if (!this.#agent) return;
    this.#agent.maxFreeSockets = 0;
    for (const socket of Object.values(this.#agent.freeSockets).flat()) socket?.destroy();
    this.#agent = undefined;
  }

  toString(): string {
    const { authority, host } = this.endpoint;
    return this.address === host ? authority : `${authority} (${this.address})`;
  }
}

class Endpoint {
  readonly tls: boolean;
  readonly host: string;
  readonly port: number;
  readonly authority: string;
  readonly isName: boolean;
  /** For the end of an error message, until a node has answered here. */
  hint: string;
  targets: Target[];
  #lookedUpAt = -Infinity;
  #lookup = Promise.resolve();

  constructor(
    text: string,
    readonly credentials: Credentials,
  ) {
    const full = text.includes("://")
      ? text
      : `${credentials.needTls ? "https" : "http"}://${text}`;
    const url = URL.canParse(full) ? new URL(full) : undefined;
    if (url?.username || url?.password) {
      throw new InvalidArgument(
        "an endpoint has a user or a password: pass a token in the options",
      );
    }
    if (!url || !/^https?:$/.test(url.protocol) || url.href !== `${url.origin}/`) {
      throw new InvalidArgument(
        `the endpoint ${JSON.stringify(text)} is not HOST:PORT, or an HTTP URL without a path`,
      );
    }
    this.tls = url.protocol === "https:";
    if (credentials.needTls && !this.tls) {
      throw new InvalidArgument(
        `the endpoint ${JSON.stringify(text)} has no TLS for credentials: use https://`,
      );
    }
    this.host = url.hostname.replace(/^\[|\]$/g, "");
    this.port = Number(url.port || (this.tls ? 443 : 80));
    this.authority = url.host;
    this.hint = /:\d+\/?$/.test(text)
      ? ""
      : `; the endpoint has no port, which means ${this.port}: add the node's --api port, as in ${url.hostname}:${usualPort}`;
    this.isName = isIP(this.host) === 0;
    this.targets = [new Target(this, this.host)];
  }

  /** The name has not been found yet, so it may have any number of addresses. */
  get isUnresolved(): boolean {
    return this.isName && this.targets[0]?.address === this.host;
  }

  /** Resolves once the targets are current, or the lookup has failed. */
  lookedUp(): Promise<void> {
    this.refresh(minLookupMs);
    return this.#lookup;
  }

  /** Looks up the name in the background. If that fails, the known addresses stay in use. */
  refresh(maxAgeMs: number): void {
    if (!this.isName || now() - this.#lookedUpAt < maxAgeMs) return;
    this.#lookedUpAt = Infinity;
    const { promise, resolve } = Promise.withResolvers<undefined>();
    this.#lookup = promise;
    dns.lookup(this.host, { all: true }, (error, found) => {
      resolve(undefined);
      this.#lookedUpAt = now();
      if (error || found.length === 0) return;
      const known = this.targets;
      this.targets = [...new Set(found.map((each) => each.address))].map(
        (address) => known.find((each) => each.address === address) ?? new Target(this, address),
      );
      for (const target of known) if (!this.targets.includes(target)) target.disconnect();
    });
  }
}

/** All calls use one target until it fails, and then the one that failed least recently. */
export class Targets {
  readonly endpoints: Endpoint[];
  #current: Target | undefined;

  constructor(endpoints: unknown, credentials: Credentials) {
    if (endpoints === undefined || endpoints === null) {
      throw new InvalidArgument(
        `the endpoints are ${describe(endpoints)}: pass "HOST:PORT,HOST:PORT", or no argument at all for $FLOTILLA_API_ENDPOINTS`,
      );
    }
    const listed: unknown[] = Array.isArray(endpoints) ? endpoints : [endpoints];
    this.endpoints = listed.flatMap((list) => {
      if (typeof list !== "string") {
        throw new InvalidArgument(
          `an endpoint is ${describe(list)}: pass "HOST:PORT,HOST:PORT" first, and then the options`,
        );
      }
      const texts = list.split(",").map((text) => text.trim());
      return texts.filter(Boolean).map((text) => new Endpoint(text, credentials));
    });
    if (this.endpoints.length === 0) {
      throw new InvalidArgument(
        "there are no endpoints: pass the --api address of a node, or set $FLOTILLA_API_ENDPOINTS to it",
      );
    }
  }

  get all(): Target[] {
    return this.endpoints.flatMap((endpoint) => endpoint.targets);
  }

  /** There is known to be only one address. */
  get isSingle(): boolean {
    return this.all.length === 1 && !this.endpoints[0]?.isUnresolved;
  }

  /** Returns the target for an attempt, if possible one that its call has not tried. */
  choose(tried: readonly Target[]): Target {
    for (const endpoint of this.endpoints) endpoint.refresh(maxLookupMs);
    const current = this.#current;
    if (current?.endpoint.targets.includes(current) && !tried.includes(current)) return current;
    const untried = this.all.filter((target) => !tried.includes(target));
    const candidates = untried.length > 0 ? untried : this.all;
    return candidates.reduce((best, target) => (target.failedAt < best.failedAt ? target : best));
  }

  /** Reports whether a request has failed or become overdue since a time. */
  failedSince(time: number): boolean {
    return this.all.some((target) => target.failedAt > time);
  }

  noteAnswer(target: Target, began: number): void {
    target.endSilence();
    target.endpoint.hint = "";
    if (began > target.failedAt && !this.#current?.endpoint.targets.includes(this.#current)) {
      this.#current = target;
    }
  }

  /**
   * Notes the failure of a request, and returns whether that is news. What has broken one
   * connection has probably broken the idle ones too.
   */
  noteFailure(target: Target, began: number, broken: boolean): boolean {
    if (began < target.failedAt) return false;
    target.failedAt = now();
    if (this.#current === target) this.#current = undefined;
    if (broken) target.disconnect();
    target.endpoint.refresh(minLookupMs);
    return true;
  }

  disconnect(): void {
    for (const target of this.all) target.disconnect();
  }
}
