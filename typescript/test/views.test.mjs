import assert from "node:assert/strict";
import http from "node:http";
import { json } from "node:stream/consumers";

import { test } from "./helpers.mjs";

test("only the first read of a view begins one", async (rig) => {
  const [reads, paths] = [new Set(), new Set()];
  const server = http.createServer(async (request, response) => {
    const views = request.headers["flotilla-view-calls"]?.split(",").map(Number) ?? [];
    const read = ({ keys, view_token = "" }, index) => {
      const begins = views.includes(index);
      reads.add(`${atob(keys[0])} ${begins} ${view_token}`);
      return { rows: [], snapshot: "7", cursor: "", view_token: begins ? "token" : undefined };
    };
    const body = await json(request);
    paths.add(request.url.split("?")[0]);
    const results = body.calls?.map((call, index) => ({ index, read: read(call.read, index) }));
    response.setHeader("Content-Type", "application/json");
    response.end(`${JSON.stringify(results ? { results } : read(body, 0))}\n`);
  });
  const db = rig.connect(await rig.listen(server));
  const run = async (view) => [await view.get("first"), await view.get("later")];
  await db.view(run);
  await Promise.all([db.get("plain"), db.get("plain"), db.view(run), db.view(run)]);
  assert.ok(paths.has("/v1/batch"));
  assert.deepEqual(reads, new Set(["first true ", "later false token", "plain false "]));

  // One request has at most 10,000 keys, so a larger read needs a view too.
  reads.clear();
  const keys = (prefix, length) => Array.from({ length }, (_, i) => prefix + i);
  await db.getMany(keys("few", 10_000));
  await db.getMany(keys("many", 10_001));
  assert.deepEqual(reads, new Set(["few0 false ", "many0 true ", "many10000 false token"]));
});
