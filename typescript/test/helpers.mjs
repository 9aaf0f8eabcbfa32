// Nodes, and proxies that break on purpose. flotilla-node and flotilla must be in PATH.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import http from "node:http";
import net from "node:net";
import { test as runTest } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import { Client, startNode } from "flotilla-kv";

export { sleep };
export const waitMs = 60_000;
export const run = promisify(execFile);

/** The command that runs a program on the runtime of this process. */
export const runtime = globalThis.Deno ? [process.execPath, "run", "-A"] : [process.execPath];

/** Runs a program of this directory with a limit on open files. It must exit by itself, and silently. */
export async function runProgram(name, argument, files = 1024) {
  const program = fileURLToPath(new URL(`programs/${name}`, import.meta.url));
  const limited = ["-c", `ulimit -n ${files} && exec "$@"`, "sh", ...runtime, program, argument];
  const { stdout, stderr } = await run("sh", limited, { timeout: 5 * waitMs });
  assert.equal(stderr, "");
  return stdout;
}

export async function eventually(condition) {
  for (const deadline = Date.now() + waitMs; !(await condition()); await sleep(5)) {
    assert.ok(Date.now() < deadline, `still false: ${condition}`);
  }
}

export async function collect(iterator) {
  const all = [];
  for await (const each of iterator) all.push(each);
  return all;
}

export const keysOf = async (rows) => (await collect(rows)).map((row) => row.keyText());
export const times = (count, f) => Promise.all(Array.from({ length: count }, (_, i) => f(i)));
export const textOf = async (db, key) => (await db.get(key))?.text();

/** Returns the keys of a lock or election, or with "/" of its waiters. Other scans omit them. */
export const lockKeys = (db, name, suffix = "") =>
  keysOf(db.scan(`${name}/line${suffix}`, { end: `${name}/line/${"9".repeat(19)}` }));

/** Returns a promise that has its `resolve` as a property. */
export function gate() {
  let resolve;
  return Object.assign(new Promise((r) => (resolve = r)), { resolve });
}

/** Returns a function that draws integers below its argument. */
export function seeded(seed) {
  return (n) => {
    seed = (Math.imul(seed, 1664525) + 1013904223) >>> 0;
    return Math.floor((seed / 2 ** 32) * n);
  };
}

let shared;

/** What a test can start. All of it is closed when the test ends. */
class Rig {
  cleanups = [];

  connect(endpoints = this.endpoint, options = {}) {
    const db = new Client(endpoints, options);
    this.cleanups.push(() => db.close());
    return db;
  }

  async node(...flags) {
    const node = await startNode({ flags });
    this.cleanups.push(() => node.close());
    return node;
  }

  async listen(server, port = 0, host = "127.0.0.1") {
    const sockets = new Set();
    server.on("connection", (socket) => sockets.add(socket.on("error", () => {})));
    await once(server.listen(port, host), "listening");
    this.cleanups.push(() => {
      server.close();
      for (const socket of sockets) socket.destroy();
    });
    return `${host}:${server.address().port}`;
  }

  async relay(target = this.endpoint, port = 0, host = undefined) {
    const relay = new Relay(target);
    const server = net.createServer({ noDelay: true }, (socket) => relay.accept(socket));
    relay.address = await this.listen(server, port, host);
    return relay;
  }

  /** Returns a relay that hides a header of requests, as if either side were of an older release. */
  async relayWithout(header, target = this.endpoint) {
    const relay = await this.relay(target);
    relay.editRequest = (text) => text.replaceAll(`\r\n${header}:`, "\r\nHidden:");
    return relay;
  }

  /** Returns a client that can write the keys of locks, as those of older releases do. */
  async olderClient() {
    const relay = await this.relay();
    relay.editRequest = (text) => text.replaceAll("-Lock-Calls: none", "-Lock-Calls: 0");
    return this.connect(relay.address);
  }

  /** Returns an endpoint at which a node's cluster appears to have taken over from another's. */
  async successor(endpoint, predecessor = this.endpoint) {
    const cluster = (await fetch(`http://${predecessor}/healthz`)).headers.get("Flotilla-Cluster");
    const relay = await this.relayWithout("Flotilla-Follows", endpoint);
    const header = `\r\nFlotilla-Predecessors: 00000000000000ff,${cluster}`;
    relay.editResponse = (text) => text.replace("\r\nFlotilla-Cluster:", `${header}$&`);
    return relay.address;
  }

  /** Starts an HTTP server. `handle` gets each request's path, its message and the response. */
  server(handle) {
    return this.listen(
      http.createServer(async (request, response) => {
        const chunks = await collect(request).catch(() => undefined);
        if (chunks) handle(request.url.split("?")[0], JSON.parse(Buffer.concat(chunks)), response);
      }),
    );
  }
}

/** Defines a test, which gets a Rig with a client `db` of an empty node. */
export function test(name, body) {
  runTest(name, { timeout: 10 * waitMs }, async () => {
    const rig = new Rig();
    try {
      rig.endpoint = (await (shared ??= startNode())).endpoint;
      rig.db = rig.connect();
      await rig.db.deleteRange("", { allKeys: true });
      await body(rig);
    } finally {
      for (const cleanup of rig.cleanups.reverse()) await cleanup();
    }
  });
}

/** Forwards TCP connections to a node. */
class Relay {
  connections = 0;
  open = new Set();
  sent = "";
  receivedBytes = 0;
  /** The traffic of this many first connections is dropped. */
  forgotten = 0;
  /** These may return a promise, which delays the data. */
  onRequest = () => {};
  onResponse = () => {};
  /** If set, these change the text of each chunk. */
  editRequest;
  editResponse;

  constructor(target) {
    this.target = target;
  }

  /** Returns how often a route was requested. */
  count(path) {
    return this.sent.split(`POST /v1/${path}`).length - 1;
  }

  freeze() {
    this.forgotten = Infinity;
  }

  /** Breaks the connections, and forwards new ones to a target. */
  cut(target = this.target) {
    this.target = target;
    for (const socket of this.open) socket.destroy();
  }

  accept(client) {
    const [host, port] = this.target.split(":");
    // A request that is held for good leaves this open, which must not delay the exit.
    const node = net.connect({ host, port: Number(port), noDelay: true }).unref();
    const number = ++this.connections;
    this.open.add(client);
    const copy = async (from, to, edit, observe) => {
      try {
        for await (let data of from) {
          await observe(data);
          if (edit) data = Buffer.from(edit(data.toString("latin1")), "latin1");
          if (number > this.forgotten) await new Promise((resolve) => to.write(data, resolve));
        }
      } catch {
        // Either side may reset its connection.
      }
      to.destroy();
      this.open.delete(client);
    };
    node.on("error", () => {});
    copy(client, node, this.editRequest, (data) => {
      this.sent += data.toString("latin1");
      return this.onRequest(data);
    });
    copy(node, client, this.editResponse, (data) => {
      this.receivedBytes += data.length;
      return this.onResponse(data);
    });
  }
}
