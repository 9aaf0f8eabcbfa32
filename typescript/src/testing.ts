// A real node for tests.

import { spawn } from "node:child_process";
import { closeSync, mkdtempSync, openSync, readFileSync, rmSync } from "node:fs";
import type { Socket } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import process from "node:process";

import { FlotillaError } from "./errors.js";
import { accepted, checkOptions } from "./options.js";
import type { CallOptions } from "./types.js";
import { ignore, now, sleep, within } from "./wait.js";

const startMs = 60_000;

// Runs a command until standard input closes, and then deletes the directory $0. So even a test run
// that is killed leaves nothing behind.
const supervisor = `exec 3<&0
(read -r _ <&3; kill -9 $$; sleep 1; rm -rf "$0") >/dev/null 2>&1 &
exec "$@"`;

export interface NodeOptions extends CallOptions {
  /** A path, or a name in `PATH`. The default is `flotilla-node`. */
  binary?: string | undefined;
  /** Further flags of `flotilla-node start`. */
  flags?: readonly string[] | undefined;
}

export interface TestNode {
  /** The address for `Client`. */
  readonly endpoint: string;
  /** The address for `flotilla --endpoints`. */
  readonly nativeEndpoint: string;
  /** Stops the node, and deletes its data. The end of the process does so too. */
  close(): Promise<void>;
}

/**
 * Starts a cluster of one node, in a temporary directory and on free loopback ports. `await using`
 * closes it.
 */
export async function startNode(
  options: NodeOptions = {},
): Promise<TestNode & { [Symbol.asyncDispose](): Promise<void> }> {
  checkOptions(options, accepted.node);
  const { binary = "flotilla-node", flags = [], signal } = options;
  const directory = mkdtempSync(join(tmpdir(), "flotilla-"));
  const logPath = join(directory, "log");
  const log = openSync(logPath, "w");
  const ports = ["listen", "http", "api"].map((name) => `--${name}=127.0.0.1:0`);
  const command = [
    binary,
    "start",
    "--init",
    `--data=${join(directory, "data")}`,
    ...ports,
    ...flags,
  ];
  // The node would take these variables for flags, and might join a real cluster.
  const variables = Object.entries(process.env).filter(([name]) => !name.startsWith("FLOTILLA_"));
  const child = spawn("/bin/sh", ["-c", supervisor, directory, ...command], {
    env: Object.fromEntries(variables),
    stdio: ["pipe", log, log],
    detached: true,
  });
  closeSync(log);
  const exited = new Promise((resolve) => child.on("exit", resolve).on("error", resolve));
  const input = child.stdin?.on("error", ignore) as Partial<Socket> | undefined;
  input?.unref?.();
  child.unref();
  const close = async (): Promise<void> => {
    child.ref();
    input?.end?.();
    await exited;
    rmSync(directory, { recursive: true, force: true });
  };

  try {
    for (const deadline = now() + startMs; ;) {
      await sleep(within([], signal), 10);
      const running = child.pid !== undefined && (child.exitCode ?? child.signalCode) === null;
      const output = readFileSync(logPath, "utf8");
      const [, nativeEndpoint, endpoint] = /^ +client +(\S+) .*^ +api +(\S+) /ms.exec(output) ?? [];
      if (nativeEndpoint && endpoint)
        return { endpoint, nativeEndpoint, close, [Symbol.asyncDispose]: close };
      if (child.exitCode === 127) {
        throw new FlotillaError(
          `cannot find ${binary}: install Flotilla or run "make build", and add its directory to PATH, or pass the option binary`,
        );
      }
      if (!running || now() > deadline)
        throw new FlotillaError(`the node did not start:\n${output}`);
    }
  } catch (error) {
    await close();
    throw error;
  }
}
