// One HTTP request and its response. It never retries.

import { Buffer } from "node:buffer";
import type http from "node:http";
import type { Socket } from "node:net";

import { FlotillaError } from "./errors.js";
import { Failure, ForeignCluster, httpFailure, networkFailure } from "./failure.js";
import { differ, type Route } from "./route.js";
import { follows, type Lineage, lineageOf } from "./survey.js";
import type { Target } from "./targets.js";
import { afterInput, inMicrotask } from "./timers.js";
import { now, Timer } from "./wait.js";
import { type ErrorMessage, type Path, requiredField, toError } from "./wire.js";

const chunkBytes = 64 << 10;
const maxMessageLength = 256 << 20;
// The kernel's buffer hides the progress of an upload, so a large one may be silent for longer.
const bufferedBytesPerMs = 256;
// A transfer that is at least this fast may outlast its call's timeout.
const minBytesPerMs = 16;
// A call with a short deadline is cancelled before it is overdue. Once such calls have waited this
// long in total since a target's last answer, later ones prefer another target, which costs little.
const suspectMs = 100;
// After this long, its idle connections are closed too.
const brokenMs = 1000;

export interface Listener {
  message(message: object): void;
  /** A response with one message on each line has ended. */
  end(): void;
  fail(error: Failure | FlotillaError): void;
  /** Nothing has moved for `stallMs`. The request stays open, and this is not called again. */
  stall(): void;
}

export interface Outgoing {
  path: Path;
  body: string;
  /** For the node. A watch has none. */
  timeoutMs: number | undefined;
  stallMs: number;
  /** The cluster that has issued the request's versions. */
  cluster: string;
  maxBytes?: number | undefined;
  /** The indexes of the commits that are a lock's or an election's own. */
  lockCalls: number[];
  /** The indexes of the reads that choose a view's snapshot. */
  viewCalls: number[];
}

export class Exchange {
  readonly began = now();
  /** When data last moved. */
  movedAt = this.began;
  stalled = false;
  stallMs: number;
  status = 0;
  /** After the end of a session: how many of its keys had been overwritten, if the node says so. */
  overwrittenKeys: string | string[] | undefined;
  #lineage: Lineage = { cluster: "", predecessors: [] };
  #singleUse = false;
  #expectedCluster: string;
  #request: http.ClientRequest | undefined;
  #response: http.IncomingMessage | undefined;
  #timer: Timer | undefined;
  /** The request has had an open connection, so some of it may have left this host. */
  #connected = false;
  #sent = false;
  #done = false;
  #bytes = 0;
  #text = "";

  constructor(
    private readonly route: Route,
    readonly target: Target,
    private readonly outgoing: Outgoing,
    public listener: Listener,
  ) {
    this.#expectedCluster = route.cluster;
    const buffered = Math.min(outgoing.body.length / bufferedBytesPerMs, route.timeoutMs / 3);
    this.stallMs = outgoing.stallMs + Math.floor(buffered);
    this.#watchProgress();
    try {
      this.#send();
    } catch (error) {
      inMicrotask(() => this.#failOnNetwork(error as Error));
    }
  }

  /** The cluster that is answering. */
  get cluster(): string {
    return this.#lineage.cluster;
  }

  /** The server may have received the whole request. */
  get mayHaveRun(): boolean {
    // If a reused connection breaks, Deno sends the request again on a new one.
    return this.#sent && (this.#connected || this.#request?.socket?.connecting !== true);
  }

  /** It is still open, as a batch is for its other calls, or may have been received. */
  get mayStillRun(): boolean {
    return !this.#done || this.mayHaveRun;
  }

  /** A large request or response is still moving. */
  get transferring(): boolean {
    const minBytes = Math.max(chunkBytes, (now() - this.began) * minBytesPerMs);
    return !this.#done && now() - this.movedAt < this.stallMs && this.#bytes >= minBytes;
  }

  cancel(): void {
    if (this.#done) return;
    this.#sent = this.mayHaveRun;
    this.#finish();
    this.#request?.destroy();
    this.#request?.socket?.destroy(); // Deno does not always do that
  }

  /** Stops reading. Meanwhile, the connection does not keep the process alive. */
  pause(): void {
    if (this.#done) return;
    this.#timer?.cancel();
    this.#response?.pause();
    this.#request?.socket?.unref();
  }

  resume(): void {
    if (this.#done) return;
    this.movedAt = now();
    this.#watchProgress();
    this.#request?.socket?.ref();
    this.#response?.resume();
  }

  /** Notes that the node has served a call, or has refused it for good. */
  noteAnswer(succeeded: boolean): void {
    const { route } = this;
    route.answered = true;
    route.targets.noteAnswer(this.target, this.began);
    if (succeeded) route.singleUse = this.#singleUse;
    // An expected answer is no news. If it is late, it must not take the client back.
    if (this.cluster !== this.#expectedCluster) {
      this.#expectedCluster = this.cluster;
      route.noteCluster(this.#lineage, this.target);
    }
  }

  /** Makes later calls prefer another target. */
  noteFailure(cause: Error, broken: boolean): void {
    if (this.route.targets.noteFailure(this.target, this.began, broken)) {
      this.route.log(`${this.outgoing.path} failed at ${String(this.target)}: ${cause.message}`);
    }
  }

  /** Notes that the application has cancelled a call that this request had not answered. */
  noteCancellation(): void {
    const ms = this.target.addSilence(this.movedAt);
    if (ms < suspectMs) return;
    const cause = new Failure(`calls were cancelled after ${Math.round(ms)} ms without an answer`);
    this.noteFailure(cause, ms >= brokenMs);
  }

  #watchProgress(): void {
    this.#timer?.cancel();
    this.#timer = new Timer(
      () => this.movedAt + this.stallMs,
      () => {
        this.stalled = true;
        this.listener.stall();
      },
    );
  }

  #send(): void {
    const { path, body, timeoutMs, cluster, maxBytes, lockCalls, viewCalls } = this.outgoing;
    const { authorization } = this.route.credentials;
    const headers: http.OutgoingHttpHeaders = {
      "Content-Type": "application/json",
      "Content-Length": Buffer.byteLength(body),
      // Without it, a node takes the client for one that may see and write the keys of locks.
      "Flotilla-Lock-Calls": lockCalls.join(",") || "none",
    };
    if (authorization) headers.Authorization = authorization;
    if (cluster) headers["Flotilla-Cluster"] = cluster;
    if (this.#expectedCluster) headers["Flotilla-Follows"] = this.#expectedCluster;
    if (viewCalls.length > 0) headers["Flotilla-View-Calls"] = viewCalls.join(",");
    if (maxBytes) headers["Flotilla-Max-Bytes"] = maxBytes;
    const url = timeoutMs === undefined ? `/v1/${path}` : `/v1/${path}?timeout=${timeoutMs}ms`;
    const request = (this.#request = this.target.request("POST", url, headers));
    request.on("response", (response) => this.#receive(response));
    // If the request is cancelled before it has its socket, Deno loses that without closing it.
    request.on("socket", (socket) => {
      if (this.#done) socket.destroy();
      else if (socket.connecting) this.#followHandshakes(socket);
      else this.#connected ||= request.reusedSocket || !socket.destroyed;
    });
    request.on("error", (error) => this.#failOnNetwork(error));
    if (body.length <= chunkBytes) {
      this.#sent = true;
      request.end(body);
    } else {
      this.#upload(request, Buffer.from(body));
    }
  }

  /** Each handshake takes a round trip, which must not make the request overdue. */
  #followHandshakes(socket: Socket): void {
    socket.once("connect", () => {
      this.#connected = true;
      this.#moved(0);
    });
    socket.once("secureConnect", () => this.#moved(0));
  }

  #upload(request: http.ClientRequest, rest: Buffer): void {
    if (rest.length <= chunkBytes) {
      this.#sent = true;
      request.end(rest);
      return;
    }
    request.write(rest.subarray(0, chunkBytes), (error) => {
      if (error || this.#done || this.#response) return;
      this.#moved(chunkBytes);
      // A proxy that refuses the request resets the connection, so read its response first.
      afterInput(() => {
        if (!this.#done && !this.#response) this.#upload(request, rest.subarray(chunkBytes));
      });
    });
  }

  #moved(bytes: number): void {
    this.#bytes += bytes;
    this.movedAt = now();
  }

  #receive(response: http.IncomingMessage): void {
    if (this.#done) response.socket.destroy();
    this.#response = response;
    this.#connected = true;
    this.status = response.statusCode ?? 0;
    this.#lineage = lineageOf(response);
    this.#singleUse = response.headers["flotilla-single-use-ids"] === "true";
    this.overwrittenKeys = response.headers["flotilla-overwritten-keys"];
    const { path } = this.outgoing;
    const hasLines = this.status === 200 && (path === "batch" || path === "watch");
    response.setEncoding("utf8");
    response.on("error", (error) => this.#failOnNetwork(error));
    response.on("data", (chunk: string) => {
      this.#moved(chunk.length);
      let start = 0;
      for (let end; hasLines && (end = chunk.indexOf("\n", start)) >= 0; start = end + 1) {
        const line = this.#text + chunk.slice(start, end);
        this.#text = "";
        if (!this.#done) this.#deliver(line);
      }
      this.#text += chunk.slice(start);
      if (this.#text.length > maxMessageLength) this.#fail(httpFailure(this.status, this.#text));
    });
    response.on("end", () => {
      if (this.#done) return;
      this.#finish();
      if (!this.#sent) this.#request?.destroy(); // the rest of the upload will never follow
      // The agent takes the connection back on the next tick, before the caller needs another.
      if (hasLines && this.#text === "") this.listener.end();
      else this.#deliver(this.#text, hasLines);
    });
  }

  #deliver(text: string, cutShort = false): void {
    const decoded = cutShort ? httpFailure(this.status, text) : this.#decode(text);
    if (decoded instanceof Failure || decoded instanceof FlotillaError) {
      this.cancel();
      this.listener.fail(decoded);
    } else {
      this.listener.message(decoded);
    }
  }

  /**
   * Nodes of the previous release ignore Flotilla-Follows, and a new client's first requests lack
   * it. So the check is repeated here, just before the answer could change the client's cluster.
   */
  #isForeign(): boolean {
    const { cluster } = this.route;
    if (this.cluster === this.#expectedCluster || !differ(this.cluster, cluster)) return false;
    return !follows(this.#lineage, cluster);
  }

  #decode(text: string): object {
    if (this.#isForeign()) return new ForeignCluster(this.cluster, this.route.cluster);
    try {
      const message = JSON.parse(text) as { error?: ErrorMessage };
      if (typeof message.error?.maybe_applied === "boolean") {
        return toError(message.error, this.cluster);
      }
      if (this.status === 200 && requiredField[this.outgoing.path] in message) return message;
    } catch {
      // It is not from a node, or not complete.
    }
    return httpFailure(this.status, text);
  }

  #failOnNetwork(error: Error): void {
    const inHandshake = this.target.endpoint.tls && !this.#response && !this.#request?.reusedSocket;
    // A proxy resets the connection if it leaves an upload unread.
    if (this.status === 413) this.#fail(httpFailure(this.status, this.#text));
    else this.#fail(networkFailure(error, this.#connected, inHandshake));
  }

  #fail(failure: Failure): void {
    if (this.#done) return;
    this.cancel();
    this.listener.fail(failure);
  }

  #finish(): void {
    this.#done = true;
    this.#timer?.cancel();
  }
}
