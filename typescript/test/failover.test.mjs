import assert from "node:assert/strict";
import dns from "node:dns";
import http from "node:http";

import { OutcomeUnknown, TooLarge, Unavailable } from "flotilla-kv";

import { collect, eventually, gate, runProgram, sleep, test, textOf, times } from "./helpers.mjs";

/** Freezes the relay that a client uses. */
async function freezeCurrent(db, relays) {
  await db.get("k"); // a new client asks all of them
  const before = relays.map((relay) => relay.sent.length);
  await db.get("k");
  relays.find((relay, i) => relay.sent.length > before[i]).freeze();
}

test("a short timeout still fails over from a frozen node", async (rig) => {
  for (const callers of [1, 50]) {
    const relays = await times(3, () => rig.relay());
    const db = rig.connect(
      relays.map((relay) => relay.address),
      { timeoutMs: 3000 },
    );
    await freezeCurrent(db, relays);
    await times(callers, () => db.add(`n${callers}`, 1));
    assert.equal(await textOf(db, `n${callers}`), `${callers}`);
  }
});

test("every address of a name is tried", async (rig) => {
  const first = await rig.relay();
  const port = Number(first.address.split(":")[1]);
  const relays = [first, await rig.relay(rig.endpoint, port, "127.0.0.2")];
  const { lookup } = dns;
  rig.cleanups.push(() => (dns.lookup = lookup));
  dns.lookup = (host, options, done) =>
    host === "localhost"
      ? setImmediate(
          done,
          null,
          ["127.0.0.1", "127.0.0.2"].map((address) => ({ address, family: 4 })),
        )
      : lookup(host, options, done);
  const db = rig.connect(`localhost:${port}`, { timeoutMs: 3000 });
  await db.put("k", "v");
  await freezeCurrent(db, relays);
  assert.equal(await textOf(db, "k"), "v");
});

test("connections that a load balancer has forgotten cost one attempt", async (rig) => {
  const relay = await rig.relay();
  const db = rig.connect(relay.address, { timeoutMs: 5000 });
  // The test needs idle connections, and the client closes them if it has to repeat a call.
  await eventually(async () => {
    const sent = relay.count("read");
    await times(30, () => db.scan("").next());
    return relay.count("read") === sent + 30;
  });
  relay.forgotten = relay.connections;
  const before = relay.count("read");
  await db.get("k");
  const newConnections = relay.connections - relay.forgotten;
  assert.equal(relay.count("read") - before, 1 + newConnections);
});

test("a write whose responses are lost is applied once", async (rig) => {
  const relay = await rig.relay();
  const db = rig.connect(relay.address);
  let responses = 0;
  relay.onResponse = () => ++responses % 3 === 0 && relay.cut();
  for (const callers of [1, 1, 1, 40, 40]) await times(callers, () => db.add("n", 1));
  assert.equal(await textOf(rig.db, "n"), "83");
});

test("the error says whether a write may have been applied", async (rig) => {
  const relay = await rig.relay();
  const db = rig.connect(relay.address, { timeoutMs: 2000 });
  await db.put("k", "1");
  relay.onRequest = (data) => data.includes("/v1/commit") && relay.freeze();
  await assert.rejects(db.put("k", "2"), OutcomeUnknown);
  await assert.rejects(db.get("k"), Unavailable);
  const closedPort = rig.connect("127.0.0.1:1", { timeoutMs: 200 });
  await assert.rejects(closedPort.put("k", "3"), { name: "Unavailable", maybeApplied: false });
});

test("a large put on a slow link does not start over", async (rig) => {
  const relay = await rig.relay();
  relay.onRequest = (data) => sleep(data.length / 2500);
  await rig.connect(relay.address, { timeoutMs: 9000 }).put("k", new Uint8Array(7 << 20));
  assert.equal(relay.count("commit"), 1);
});

test("a large get on a slow link outlasts the timeout", async (rig) => {
  // A busy node might take the whole timeout to begin its response.
  const value = btoa("v".repeat(7 << 20));
  const rows = [{ key: btoa("k"), value, version: "1", expires_ms: "0" }];
  const body = JSON.stringify({ rows, snapshot: "1" });
  const relay = await rig.relay(await rig.server((path, message, response) => response.end(body)));
  relay.onResponse = (data) => sleep(data.length / 2500);
  const row = await rig.connect(relay.address, { timeoutMs: 2000 }).get("k");
  assert.equal(row.value.length, 7 << 20);
});

test("a large put to a frozen node ends", async (rig) => {
  const relay = await rig.relay();
  relay.onRequest = () => relay.count("commit") > 0 && new Promise(() => {});
  const put = rig.connect(relay.address, { timeoutMs: 1500 }).put("k", new Uint8Array(7 << 20));
  await assert.rejects(put, /no answer within/);
});

test("a proxy's refusal is reported without retries", async (rig) => {
  let requests = 0;
  const proxy = await rig.listen(
    http.createServer((request, response) => {
      if (request.url.startsWith("/v1/read")) return response.end('{"rows":[],"snapshot":"1"}');
      requests++;
      response.writeHead(413).end("too large");
    }),
  );
  await assert.rejects(rig.connect(proxy).put("k", new Uint8Array(2 << 20)), TooLarge);
  assert.equal(requests, 1);
});

test("a server that is not a node is reported", async (rig) => {
  for (const [status, body] of [
    [404, "not found"],
    [200, "{}"],
    [200, "null"],
    [200, "<html>"],
  ]) {
    const server = await rig.server((path, message, response) =>
      response.writeHead(status).end(body),
    );
    const db = rig.connect(server, { timeoutMs: 1000 });
    await times(3, () => assert.rejects(db.put("k", ""), /is this a node's --api port/));
  }
});

test("a rate limit does not cause new connections", async (rig) => {
  const relay = await rig.relay((await rig.node("--user-rate=50")).endpoint);
  const db = rig.connect(relay.address);
  let throttled = 0;
  relay.onResponse = (data) => (throttled += data.includes("OVERLOADED"));
  while (throttled < 20) await db.getMany(["a", "b", "c"]);
  assert.ok(relay.connections <= 2, `${relay.connections} connections`);
});

test("a timeout above 2^31 ms does not fire at once", async (rig) => {
  const relay = await rig.relay();
  relay.onResponse = () => sleep(20);
  const db = rig.connect(relay.address, { timeoutMs: 2 ** 40 });
  await db.withLock("lock", () => db.put("k", ""), { waitMs: 2 ** 40 });
});

test("a log function that throws fails no call", async (rig) => {
  const relay = await rig.relay();
  let lines = 0;
  const db = rig.connect(relay.address, { log: async () => assert.fail(`line ${++lines}`) });
  relay.onResponse = () => lines === 0 && relay.cut();
  await db.get("k");
  assert.ok(lines > 0);
});

test("scans of a lost range end in time, and keep out neither locks nor other scans", async (rig) => {
  const relay = await rig.relay();
  relay.onRequest = (data) => data.includes(btoa("lost/")) && new Promise(() => {});
  const db = rig.connect(relay.address, { timeoutMs: 4000 });
  let failed = 0;
  const scans = 100; // more than their lanes hold
  const stuck = times(scans, () =>
    db
      .scan("lost/")
      .next()
      .catch(() => failed++),
  );
  const scanHealthy = async () => {
    await db.scan("healthy/").next();
    assert.equal(failed, 0);
  };
  await db.withLock("lock", scanHealthy, { waitMs: 0 });
  while (failed < scans) await db.get("healthy").then(() => sleep(20));
  await stuck;
});

test("slow answers count, however many calls are overdue", async (rig) => {
  const relay = await rig.relay();
  const db = rig.connect(relay.address, { timeoutMs: 5000 });
  await db.put("k", "");
  const sent = new Set();
  relay.onRequest = (data) => {
    const id = /"request_id":"[^"]+"/.exec(data)?.[0];
    if (id && sent.has(id)) return new Promise(() => {}); // only first attempts are answered
    sent.add(id);
  };
  relay.onResponse = (data) => data.includes('{"version"') && sleep(1500);
  await times(64, (i) => db.put(`k${i}`, new Uint8Array(20_000)));
});

test("a burst of failed conditions may outlast the timeout", async (rig) => {
  const relay = await rig.relay();
  const db = rig.connect(relay.address, { timeoutMs: 3000 });
  await db.put("k", "");
  relay.onResponse = () => sleep(250);
  const put = (i) => db.put(`k${i}`, new Uint8Array(13_000), { ifExists: true });
  await times(1000, (i) => assert.rejects(put(i), { name: "ConditionFailed" }));
});

test("a burst may outlast the timeout at a node whose every answer is overdue", async (rig) => {
  const timeoutMs = 6000;
  const slow = await rig.server(async (_path, _message, response) => {
    await sleep(timeoutMs / 5 + 100);
    response.end(JSON.stringify({ rows: [], snapshot: "1", cursor: "" }));
  });
  const db = rig.connect(slow, { timeoutMs });
  await times(400, () => collect(db.scan("k"))); // scans share no batch
});

test("an abort at any step of a request's start leaves no connection", async (rig) => {
  const relay = await rig.relay();
  relay.freeze();
  const db = rig.connect(relay.address);
  for (let i = 0; i < 60; i++) {
    const controller = new AbortController();
    const calls = times(3, () => db.get("k", { signal: controller.signal }).catch(() => {}));
    for (let steps = i % 6; steps > 0; steps--) {
      await new Promise((resolve) => (steps % 2 ? setImmediate : process.nextTick)(resolve));
    }
    controller.abort();
    await calls;
  }
  db.close();
  await sleep(100);
  await eventually(() => relay.open.size === 0);
});

test("a write may have been applied, whichever error ends its open connection", async (rig) => {
  const { createConnection } = http.Agent.prototype;
  rig.cleanups.push(() => (http.Agent.prototype.createConnection = createConnection));
  const errors = [
    { code: "ECONNREFUSED", syscall: "read" },
    { code: "EADDRNOTAVAIL", syscall: "write" },
    { code: "EHOSTUNREACH", syscall: "connect" },
  ];
  for (const error of errors) {
    for (const callers of [1, 3]) {
      const [relay, sockets] = [await rig.relay(), []];
      let broken = false;
      http.Agent.prototype.createConnection = function (options, ...rest) {
        if (broken) ((options.port = 1), sockets.push(undefined));
        return (sockets[sockets.length] = createConnection.call(this, options, ...rest));
      };
      relay.onRequest = () => {
        if (broken || relay.sent.split('"request_id"').length <= callers) return;
        broken = true;
        for (const socket of [...sockets])
          socket.destroy(Object.assign(new Error(error.code), error));
      };
      relay.onResponse = (data) => data.includes('{"version"') && gate();
      const db = rig.connect(relay.address);
      const writes = times(callers, () => assert.rejects(db.add("n", 1), OutcomeUnknown));
      await eventually(() => sockets.includes(undefined));
      db.close();
      await writes;
    }
  }
});

test("a write whose connection never opens was not applied", async (rig) => {
  const server = http.createServer((request, response) => {
    server.close();
    response.setHeader("Connection", "close").end('{"rows":[],"snapshot":"1"}');
  });
  let failures = 0;
  const db = rig.connect(await rig.listen(server), { log: () => ++failures === 2 && db.close() });
  await assert.rejects(db.put("k", ""), { message: /closed/, maybeApplied: false });
});

test("calls that are cancelled before they are overdue still fail over", async (rig) => {
  for (const callers of [1, 20]) {
    const relays = await times(2, () => rig.relay());
    const db = rig.connect(
      relays.map((relay) => relay.address),
      { timeoutMs: 3_600_000 },
    );
    await freezeCurrent(db, relays);
    const healthy = relays.find((relay) => relay.forgotten === 0);
    const before = healthy.sent.length;
    for (let rounds = 0; healthy.sent.length === before; rounds++) {
      assert.ok(rounds < 30, "the calls stay with the frozen node");
      await times(callers, () => db.get("k", { signal: AbortSignal.timeout(30) }).catch(() => {}));
    }
  }
});

test("cancelled calls do not take a client from a node that answers others", async (rig) => {
  const relays = await times(2, () => rig.relay());
  const db = rig.connect(
    relays.map((relay) => relay.address),
    { timeoutMs: 3_600_000 },
  );
  for (const relay of relays) relay.onRequest = (data) => data.includes(btoa("lost")) && gate();
  await db.get("k");
  const controller = new AbortController();
  const cancelled = times(3, () => db.get("lost", { signal: controller.signal }).catch(() => {}));
  await sleep(200);
  await db.get("k");
  controller.abort();
  await Promise.all([cancelled, db.get("k")]);
  assert.equal(relays.filter((relay) => relay.sent.includes("POST")).length, 1);
});

test("a write that is aborted after a long wait in a burst is sent again", async (rig) => {
  const error = { code: "REQUEST_ABORTED", maybe_applied: false };
  let abortedId;
  const server = await rig.server((path, message, response) => {
    if (path === "/v1/read") return response.end('{"rows":[],"snapshot":"1"}');
    abortedId ??= message.request_id;
    if (message.request_id === abortedId) response.writeHead(409).end(JSON.stringify({ error }));
    else response.end('{"version":"2"}');
  });
  assert.equal(await runProgram("long-burst.mjs", server), "2\n");
});

test("the error for an endpoint without a port suggests the API's", async (rig) => {
  // The requests go to a closed port, whatever listens on the default ones.
  const { createConnection } = http.Agent.prototype;
  rig.cleanups.push(() => (http.Agent.prototype.createConnection = createConnection));
  http.Agent.prototype.createConnection = (options) => createConnection({ ...options, port: 1 });
  const errorOf = (endpoint) => rig.connect(endpoint, { timeoutMs: 100 }).get("k").catch(String);
  assert.match(await errorOf("127.0.0.1"), /no port, which means 80.* 127\.0\.0\.1:7241/);
  assert.match(await errorOf("http://127.0.0.1/"), /no port/);
  assert.doesNotMatch(await errorOf("127.0.0.1:80"), /no port/);
});
