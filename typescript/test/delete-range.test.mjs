import assert from "node:assert/strict";

import { test, textOf } from "./helpers.mjs";

test("a lost answer does not change the count of a range deletion", async (rig) => {
  for (const key of ["a", "k/1", "k/2", "k/3", "z"]) await rig.db.put(key, "v");
  let deletions = 0;
  const proxy = await rig.server(async (path, message, response) => {
    if (message.spans) message.max_bytes = 1; // for several pages
    const request = { method: "POST", body: JSON.stringify(message) };
    const answer = await (await fetch(`http://${rig.endpoint}${path}`, request)).text();
    if (!path.includes("delete-range") || deletions++ > 0) return response.end(answer);
    await rig.db.put("k/4", "later");
    response.destroy();
  });
  assert.equal(await rig.connect(proxy).deleteRange("k/"), 3);
  assert.equal(deletions, 2);
  assert.equal(await textOf(rig.db, "k/4"), "later");
});
