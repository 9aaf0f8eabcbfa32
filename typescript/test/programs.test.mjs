// Tests that need a process of their own.

import assert from "node:assert/strict";
import { mkdtempSync, readdirSync, rmdirSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";

import { eventually, runProgram, test } from "./helpers.mjs";

test("2,000 transactions on one key commit with 1,024 open files, and a lock stays held", (rig) =>
  runProgram("contention.mjs", rig.endpoint));

test("thousands of random aborts and broken connections harm nothing", async (rig) => {
  const relay = await rig.relay();
  let responses = 0;
  relay.onResponse = () => {
    relay.sent = "";
    if (++responses % 1000 === 0) relay.cut();
  };
  await runProgram("aborts.mjs", relay.address);
});

test("a program that closes nothing exits by itself, and leaves no node", async () => {
  const directory = mkdtempSync(join(tmpdir(), "forgetful-"));
  assert.equal(await runProgram("forgetful.mjs", directory, 4096), "done\n");
  await eventually(() => readdirSync(directory).length === 0);
  rmdirSync(directory);
});

for (const when of ["before", "after"]) {
  test(`fake timers that are installed ${when} the import block nothing`, async (rig) => {
    assert.equal(await runProgram("fake-timers.mjs", `${when} ${rig.endpoint}`), "done\n");
  });
}
