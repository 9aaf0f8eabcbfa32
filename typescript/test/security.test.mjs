import assert from "node:assert/strict";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import https from "node:https";
import { tmpdir } from "node:os";
import { join } from "node:path";

import { PermissionDenied, Unauthenticated } from "flotilla-kv";

import { eventually, gate, run, sleep, test, times } from "./helpers.mjs";

// A refusal must not wait for this.
const timeoutMs = 3_600_000;

async function createCertificates(rig) {
  const dir = mkdtempSync(join(tmpdir(), "certs-"));
  rig.cleanups.push(() => rmSync(dir, { recursive: true }));
  const cli = async (...args) => (await run("flotilla", [...args, "--certs", dir])).stdout;
  for (const what of ["create-ca", "node 127.0.0.1 localhost", "client root", "client ada"]) {
    await cli("cert", ...what.split(" "));
  }
  const read = (name) => readFileSync(join(dir, name));
  const user = (name) => ({ cert: read(`client.${name}.crt`), key: read(`client.${name}.key`) });
  return { dir, cli, read, user, ca: read("ca.crt") };
}

async function startSecure(rig) {
  const certs = await createCertificates(rig);
  const node = await rig.node(`--certs=${certs.dir}`);
  const admin = (...args) =>
    certs.cli(...args, "--user=root", `--endpoints=${node.nativeEndpoint}`);
  await admin("access", "grant", "root", "admin", "--all");
  await admin("access", "grant", "ada", "read,write", "ada/");
  return { ...certs, admin, endpoint: node.endpoint };
}

test("tokens and certificates carry their user's permissions", async (rig) => {
  const { admin, ca, user, endpoint } = await startSecure(rig);
  const token = await admin("access", "token", "ada");
  const byName = endpoint.replace("127.0.0.1", "localhost");
  for (const [address, options] of [
    [endpoint, { token }],
    [byName, user("ada")],
  ]) {
    const db = rig.connect(address, { ca, ...options });
    await times(5, (i) => db.put(`ada/${i}`, ""));
    await db.withLock("ada/lock", (lock) => db.transact(lock.check));
    await times(5, () => assert.rejects(db.get("grace/1"), PermissionDenied));
  }
});

test("a definite refusal is reported at once", async (rig) => {
  const { ca, user, endpoint } = await startSecure(rig);
  const foreign = await createCertificates(rig);
  for (const [options, message] of [
    [{ ca }, /not authenticated|certificate/],
    [{ ca, token: "wrong" }, /token/],
    [{ ca, ...foreign.user("ada") }, /certificate/],
    [{ ca: foreign.ca, ...user("ada") }, /cannot verify the node's certificate/],
    [{}, /TLS|HTTPS/],
  ]) {
    const db = rig.connect(endpoint, { ...options, timeoutMs });
    await times(3, () => assert.rejects(db.put("ada/k", ""), { message, maybeApplied: false }));
  }
  const cutShort = `${user("ada").cert}${ca.subarray(0, 100)}`;
  assert.throws(() => rig.connect(endpoint, { ...user("ada"), cert: cutShort }), /whole PEM/);
  assert.throws(
    () => rig.connect(endpoint, { ...user("ada"), key: user("root").key }),
    /cannot use/,
  );
});

test("a revoked certificate is refused, and its replacement is picked up", async (rig) => {
  const { admin, cli, dir, ca, user, endpoint } = await startSecure(rig);
  const files = { cert: () => user("ada").cert, key: () => user("ada").key };
  const db = rig.connect(endpoint, { ca, ...files, timeoutMs });
  await db.put("ada/k", "");
  await admin("cert", "revoke", join(dir, "client.ada.crt"));
  await eventually(() =>
    db.get("ada/k").then(
      () => false,
      (e) => e instanceof Unauthenticated,
    ),
  );
  for (const kind of ["crt", "key"]) rmSync(join(dir, `client.ada.${kind}`));
  await cli("cert", "client", "ada");
  await db.put("ada/k", "");
});

test("the time of a handshake does not count as a node's silence", async (rig) => {
  const { ca, read } = await createCertificates(rig);
  const [arrived, logged, abort] = [gate(), gate(), new AbortController()];
  const pems = { cert: read("node.crt"), key: read("node.key") };
  const relay = await rig.relay(await rig.listen(https.createServer(pems, arrived.resolve)));
  let answeredAt;
  relay.onResponse = async () => {
    answeredAt ??= await sleep(300).then(() => performance.now());
  };
  const db = rig.connect(relay.address, { ca, log: logged.resolve });
  const aborted = assert.rejects(db.get("k", { signal: abort.signal }));
  await arrived;
  await sleep(150);
  abort.abort();
  await aborted;
  const [, ms] = /(\d+) ms/.exec(await logged);
  assert.ok(Number(ms) <= Math.ceil(performance.now() - answeredAt), await logged);
});

test("one endpoint with a bad certificate is avoided", async (rig) => {
  const { ca, user, endpoint } = await startSecure(rig);
  const { read } = await createCertificates(rig);
  const bad = await rig.listen(
    https.createServer({ cert: read("node.crt"), key: read("node.key") }),
  );
  await times(12, () => rig.connect([bad, endpoint], { ca, ...user("ada") }).put("ada/k", ""));
});
