// Runs the conformance cases with nothing but flotilla.proto and the stock gRPC packages.
"use strict";
const { randomUUID } = require("node:crypto");
const { readFileSync } = require("node:fs");
const grpc = require("@grpc/grpc-js");
const loader = require("@grpc/proto-loader");

const definition = loader.loadSync(`${__dirname}/../../proto/apipb/flotilla.proto`, {
  keepCase: true, longs: String, defaults: true,
});
const { KV } = grpc.loadPackageDefinition(definition).flotilla.v1;
const kv = new KV(process.argv[2], grpc.credentials.createInsecure());

const call = (name, request) => new Promise((resolve, reject) =>
  kv[name](request, (error, response) => (error ? reject(error) : resolve(response))));
const trailer = (error, name) => error.metadata?.get(`flotilla-${name}`)[0];
const bytes = (text) => Buffer.from(text, "latin1");
const text = (buffer) => buffer.toString("latin1");

class Runner {
  constructor(prefix) { this.prefix = prefix; }
  key(key = "") { return bytes(this.prefix + key); }
  name(row) { return text(row.key).slice(this.prefix.length); }
  pair(row) { return row.deleted ? `${this.name(row)} deleted` : `${this.name(row)}=${text(row.value)}`; }
  span(s) { return { prefix: this.key(), start: this.key(s.start), end: s.end && this.key(s.end) }; }

  async commit(request) {
    this.last = (await call("Commit", { request_id: randomUUID(), ...request })).version;
  }

  write(s, operation) {
    const key = this.key(s.key);
    const conditions = [];
    if ("if_exists" in s) conditions.push({ key, exists: s.if_exists });
    if ("if_value" in s) conditions.push({ key, value: bytes(s.if_value) });
    if (s.if_marked) conditions.push({ key, version: this.marked });
    const lifetime = { ttl_ms: s.ttl_ms, keep_ttl: s.keep_ttl, session: s.session && this.session };
    return this.commit({ conditions, writes: [{ key, ...operation, ...lifetime }] });
  }

  async rows(s) {
    const rows = [];
    let cursor = "";
    do {
      const limit = s.limit && s.limit - rows.length;
      const page = await call("Read", { spans: [this.span(s)], reverse: s.reverse, limit, cursor });
      rows.push(...page.rows);
      cursor = page.cursor;
    } while (cursor && rows.length !== s.limit);
    return rows;
  }

  put(s) { return this.write(s, { put: bytes(s.value) }); }
  delete(s) { return this.write(s, { delete: true }); }
  add(s) { return this.write(s, { add: s.delta }); }
  mark() { this.marked = this.last; }
  async scan(s) { return (await this.rows(s)).map((row) => this.pair(row)).join(" "); }
  async count(s) { return `${(await this.rows(s)).length}`; }
  async delete_range(s) { return (await call("DeleteRange", { span: this.span(s), to_end: !s.end })).deleted; }
  async start_session() { this.session = (await call("CreateSession", { ttl_ms: 60000 })).session; }

  async end_session() {
    await call("KeepAlive", { session: this.session });
    await call("EndSession", { session: this.session });
  }

  fill(s) {
    const write = (_, i) => ({ key: this.key("az"[i % 2] + i), put: Buffer.alloc(s.size) });
    return this.commit({ writes: Array.from({ length: s.count }, write) });
  }

  async get(s) {
    const [row] = (await call("Read", { keys: [this.key(s.key)], snapshot: s.at_mark && this.marked })).rows;
    return row ? `=${text(row.value)}${row.expires_ms === "0" ? "" : " expires"}` : "missing";
  }

  async copy(s) {
    const [keys, spans] = s.key ? [[this.key(s.key)], []] : [[], [this.span(s)]];
    for (let attempts = 1, retry_token; ; attempts++) {
      const { rows, snapshot } = await call("Read", { keys, spans });
      const value = rows.map((row) => (s.key ? text(row.value) : this.pair(row))).join(" ");
      if (attempts === 1) await this.put({ key: s.interfere, value: "interfered" });
      try {
        const writes = [{ key: this.key(s.to), put: bytes(value) }];
        await this.commit({ snapshot, read_keys: keys, read_spans: spans, writes, retry_token });
        return `${attempts} attempts`;
      } catch (error) {
        if (trailer(error, "code") !== "CONFLICT") throw error;
        retry_token = trailer(error, "retry-token");
      }
    }
  }

  async watch(s) {
    const stream = kv.Watch({ span: this.span(s), after: this.marked }).on("error", () => {});
    const all = [];
    for await (const { events } of stream) {
      all.push(...events.map((event) => this.pair(event)));
      if (all.length >= s.count) break;
    }
    stream.cancel();
    return all.join(" ");
  }
}

async function main() {
  for (const line of readFileSync(0, "utf8").trim().split("\n")) {
    const { prefix, steps } = JSON.parse(line);
    const runner = new Runner(prefix);
    const results = [];
    for (const step of steps) {
      try {
        results.push((await runner[step.op](step)) ?? "ok");
      } catch (error) {
        results.push(trailer(error, "code") ?? `${error}`);
      }
    }
    console.log(JSON.stringify(results));
  }
  kv.close();
}

main();
