// The input of a bundler. It loads the package in each way that a program can.

import assert from "node:assert/strict";

import flotilla, { Client, InvalidArgument } from "flotilla-kv";

assert.equal(flotilla.Client, Client);
assert.equal(require("flotilla-kv").Client, Client);
assert.rejects(new Client("127.0.0.1:1").get(""), InvalidArgument);
