// usage: node load.js NODE_MODULES run get|put FLAGS
// Runs gets or puts with the stock gRPC packages, in place of flotilla-loadtest. It takes the same
// flags and keys, and prints the same JSON. It runs until SIGTERM.
"use strict";
const { randomBytes } = require("node:crypto");
const { resolve } = require("node:path");

const [modules, , workload, ...flags] = process.argv.slice(2);
const flag = (name) => flags[flags.indexOf(`--${name}`) + 1];
const grpc = require(resolve(modules, "@grpc/grpc-js"));
const loader = require(resolve(modules, "@grpc/proto-loader"));
const definition = loader.loadSync(`${__dirname}/../../proto/apipb/flotilla.proto`);
const { KV, BatchKV } = grpc.loadPackageDefinition(definition).flotilla.v1;

// Half of the usual 256 callers share a batch, so that the nodes and this process work at once.
const maxCalls = 128;
// The run begins after this many milliseconds, in which the compiler optimizes the code.
const warmUp = 1000;

const nodes = flag("endpoints").split(",").map((address) =>
  new (flags.includes("--batch") ? BatchKV : KV)(address, grpc.credentials.createInsecure(), { "grpc.enable_http_proxy": 0 }));
let turn = 0;
const node = () => nodes[turn++ % nodes.length];

const plain = (call) => new Promise((done, fail) =>
  node()[call.read ? "Read" : "Commit"](call.read ?? call.commit,
    (error, response) => (error ? fail(error) : done(response))));

// batched sends the calls of one turn of the event loop together.
let waiting = [];
const batched = (call) => new Promise((done, fail) => {
  const length = waiting.push({ call, done, fail });
  if (length === 1) setImmediate(flush);
  if (length === maxCalls) flush();
});

function flush() {
  const batch = waiting;
  waiting = [];
  if (batch.length === 0) return;
  node().Batch({ calls: batch.map((w) => w.call) })
    .on("data", ({ results = [] }) => {
      for (const { index = 0, read, commit, error } of results) {
        if (error) batch[index].fail(error);
        else batch[index].done(read ?? commit);
      }
    })
    .on("error", (error) => batch.forEach((w) => w.fail(error)));
}

// keyOf is loadtest.KeyNumber and loadtest.AppendKey.
function keyOf(record) {
  let x = BigInt.asUintN(64, BigInt(record) + 0x9e3779b97f4a7c15n);
  x = BigInt.asUintN(64, (x ^ (x >> 30n)) * 0xbf58476d1ce4e5b9n);
  x = BigInt.asUintN(64, (x ^ (x >> 27n)) * 0x94d049bb133111ebn);
  return Buffer.from(`user${(x ^ (x >> 31n)).toString(16).padStart(16, "0")}`);
}

const keys = Array.from({ length: Number(flag("records")) }, (_, i) => keyOf(i));
const size = Number(flag("value-size"));
const noise = randomBytes(size + (16 << 20));
const below = (n) => Math.floor(Math.random() * n);
const send = flags.includes("--batch") ? batched : plain;
const total = { count: 0, missing: 0, errors: 0 };
const examples = {};

async function client() {
  for (;;) {
    const key = keys[below(keys.length)];
    try {
      if (workload === "get") {
        const { rows } = await send({ read: { keys: [key] } });
        if (rows?.[0]?.value?.length !== size) total.missing++;
      } else {
        const at = below(noise.length - size);
        await send({ commit: { writes: [{ key, put: noise.subarray(at, at + size) }] } });
      }
      total.count++;
    } catch (error) {
      total.errors++;
      examples.first ??= error.message;
    }
  }
}

for (let i = 0; i < Number(flag("clients")); i++) client();
setTimeout(() => {
  total.count = 0;
  console.log(JSON.stringify({ type: "begin" }));
}, warmUp);
process.on("SIGTERM", () => process.stdout.write(
  `${JSON.stringify({ type: "result", total, error_examples: examples })}\n`, () => process.exit()));
