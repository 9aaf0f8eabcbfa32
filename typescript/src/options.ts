// Checks of arguments. JavaScript callers have no compiler, and a misspelled condition or TTL that
// was ignored would write the wrong thing.

import process from "node:process";

import { describe, encodeKey, encodeValue, type Key, type Span, toSpan } from "./data.js";
import { InvalidArgument } from "./errors.js";
import type * as types from "./types.js";
import type * as wire from "./wire.js";

/** Returns what the value should have been, or undefined if it is valid. */
type Check = (value: unknown) => string | undefined;
type Checks<T> = Record<keyof T, Check>;

const ofType =
  (type: string): Check =>
  (v) =>
    typeof v === type ? undefined : `a ${type}`;
const [flag, text, callback] = [ofType("boolean"), ofType("string"), ofType("function")];
const checkedLater: Check = () => undefined;
const has = (v: unknown, name: string): boolean => typeof v === "object" && v !== null && name in v;

const signal: Check = (v) => (has(v, "aborted") ? undefined : "an AbortSignal");
const session: Check = (v) => (has(v, "id") ? undefined : "the session that withSession provides");
const version: Check = (v) =>
  typeof v === "bigint" && v > 0n && v < 1n << 64n
    ? undefined
    : "a version, which is a bigint above 0n";
const count: Check = (v) =>
  v === Infinity || (Number.isSafeInteger(v) && (v as number) >= 0)
    ? undefined
    : "an integer of at least 0";
const between =
  (min: number, max: number, wanted: string): Check =>
  (v) =>
    typeof v === "number" && v >= min && v <= max ? undefined : wanted;
const millis = between(Number.MIN_VALUE, Number.MAX_SAFE_INTEGER, "a finite number above 0");
const sessionTtl = between(1000, 86_400_000, "from 1000 to 86400000 milliseconds");
const cluster: Check = (v) =>
  typeof v === "string" && /^\w*$/.test(v) ? undefined : "the cluster of an earlier batch";

const call = { signal };
const bounds = { signal, start: checkedLater, end: checkedLater };
const scan = { ...bounds, after: checkedLater, limit: count, reverse: flag, keysOnly: flag };
const conditions = {
  signal,
  ifExists: flag,
  ifVersion: (v: unknown) => (v === 0n ? undefined : version(v)),
  ifValue: checkedLater,
};
const lifetime = { ttlMs: millis, keepTtl: flag, session };

/** The options of each kind of call. */
export const accepted = {
  client: {
    timeoutMs: millis,
    token: text,
    ca: checkedLater,
    cert: checkedLater,
    key: checkedLater,
    log: callback,
    strictUndefined: flag,
  } satisfies Checks<types.ClientOptions>,
  call,
  get: { signal, snapshot: version },
  scan: { ...scan, snapshot: version },
  put: { ...conditions, ...lifetime },
  delete: { ...conditions, session },
  add: { signal, ttlMs: millis },
  deleteRange: { ...bounds, allKeys: flag } satisfies Checks<types.DeleteRangeOptions>,
  watch: { ...bounds, after: version, cluster, progress: flag },
  session: { signal, ttlMs: sessionTtl, name: text } satisfies Checks<types.SessionOptions>,
  lock: { signal, ttlMs: sessionTtl, waitMs: between(0, Infinity, "a number of at least 0") },
  txScan: scan satisfies Checks<types.ScanOptions>,
  txPut: lifetime satisfies Checks<types.Lifetime>,
  txDelete: { session },
  txAdd: { ttlMs: millis },
  node: {
    signal,
    binary: text,
    flags: (v) =>
      Array.isArray(v) && v.every((flag) => typeof flag === "string" && !flag.includes("\0"))
        ? undefined
        : "an array of strings",
  },
} satisfies Record<string, Record<string, Check>>;

export function checkOptions(options: unknown, checks: Partial<Record<string, Check>>): void {
  if (Object.prototype.toString.call(options) !== "[object Object]") {
    throw new InvalidArgument(`the options are ${describe(options)}: pass an object`);
  }
  for (const [name, value] of Object.entries(options as object) as [string, unknown][]) {
    if (value === undefined) continue;
    if (!Object.hasOwn(checks, name)) {
      throw new InvalidArgument(
        `there is no option ${JSON.stringify(name)}: this call takes ${Object.keys(checks).join(", ")}`,
      );
    }
    const wanted = checks[name]?.(value);
    if (wanted !== undefined) {
      const isNumber = typeof value === "number" || typeof value === "bigint";
      const given = isNumber ? `the ${typeof value} ${value}` : describe(value);
      throw new InvalidArgument(`${name} is ${given}, but must be ${wanted}`);
    }
  }
}

/** What an option that is `undefined` does, and whether that is harmful enough for a warning. */
type Effects = readonly (readonly [name: string, effect: string, warns?: boolean])[];

const latest = ["snapshot", "reads the latest data"] as const;
const noTtl = ["ttlMs", "sets no expiry"] as const;
const openBounds: Effects = [
  ["start", "begins at the start of the prefix"],
  ["end", "continues to the end of the prefix"],
];
const effects = {
  get: [latest],
  scan: [...openBounds, latest],
  watch: openBounds,
  put: [noTtl, ["session", "writes a key that no session deletes", true]],
  delete: [["session", "deletes the key even if the session has ended", true]],
  add: [noTtl],
  deleteRange: [
    ["start", "deletes from the start of the prefix", true],
    ["end", "deletes to the end of the prefix", true],
  ],
} satisfies Record<string, Effects>;

/** Checks for options that are present but `undefined`, as in `{ end: row?.value }`. */
export class UndefinedOptions {
  readonly #warned = new Set<string>();

  constructor(private readonly strict: boolean) {}

  /** The options must have passed `checkOptions`. */
  check(call: keyof typeof effects, options: object): void {
    for (const [name, effect, warns] of effects[call] as Effects) {
      if (!(name in options) || Reflect.get(options, name) !== undefined) continue;
      this.report(name, "undefined", effect, warns);
    }
  }

  /** Reports an option that is present, but counts as absent. */
  report(name: string, value: "undefined" | "empty", effect: string, warns = false): void {
    const problem = `${name} is ${value}, so the call ${effect}`;
    if (this.strict) {
      throw new InvalidArgument(
        `${problem}, which strictUndefined refuses: pass a value, or omit ${name} if you mean that`,
      );
    }
    if (!warns || this.#warned.has(problem)) return;
    this.#warned.add(problem);
    process.emitWarning(
      `${problem}: omit ${name} if you mean that, and create the client with strictUndefined: true to refuse such calls`,
      { type: "FlotillaWarning", code: "FLOTILLA_UNDEFINED_OPTION" },
    );
  }
}

export function checkFunction(run: unknown): void {
  if (typeof run !== "function") {
    throw new InvalidArgument(`the callback is ${describe(run)}: pass a function`);
  }
}

/**
 * Throws if a function has returned work that would run after its transaction or session has ended.
 */
export function checkResult<T>(result: T): T {
  const tag = Object.prototype.toString.call(result);
  if (tag === "[object Generator]" || tag === "[object AsyncGenerator]") {
    throw new InvalidArgument(
      "the function has returned an iterator, which would run after the transaction, session or lock has ended: collect its items in an array",
    );
  }
  return result;
}

function withLifetime(write: wire.Write, { ttlMs, keepTtl, session }: types.Lifetime): wire.Write {
  if (Number(ttlMs !== undefined) + Number(keepTtl === true) + Number(session !== undefined) > 1) {
    throw new InvalidArgument("give only one of ttlMs, keepTtl and session");
  }
  if (ttlMs !== undefined) write.ttl_ms = Math.ceil(ttlMs);
  if (keepTtl) write.keep_ttl = true;
  if (session) write.session = String(session.id);
  return write;
}

export function putOf(key: Key, value: types.Data, options: types.Lifetime): wire.Write {
  return withLifetime({ key: encodeKey(key), put: encodeValue(value) }, options);
}

export function deleteOf(key: Key, options: types.DeleteOptions): wire.Write {
  return withLifetime({ key: encodeKey(key), delete: true }, options);
}

export function addOf(key: Key, delta: bigint | number, options: types.AddOptions): wire.Write {
  if (
    typeof delta === "bigint" ? delta !== BigInt.asIntN(64, delta) : !Number.isSafeInteger(delta)
  ) {
    throw new InvalidArgument("the delta must be a safe integer, or a bigint of 64 bits");
  }
  return withLifetime({ key: encodeKey(key), add: String(delta) }, options);
}

/** Returns the commit of one write, with conditions on its key. */
export function commitOf(write: wire.Write, options: types.Conditions): wire.CommitRequest {
  const { key } = write;
  const all: wire.Condition[] = [];
  for (const name of ["ifExists", "ifVersion", "ifValue"] as const) {
    // As in { ifVersion: row?.version }, which would let every writer of a new key win.
    if (name in options && options[name] === undefined) {
      throw new InvalidArgument(
        `${name} is undefined, which would check nothing: omit it, or for a key that must not exist, pass ifVersion: 0n`,
      );
    }
  }
  if (options.ifExists !== undefined) all.push({ key, exists: options.ifExists });
  if (options.ifVersion) all.push({ key, version: String(options.ifVersion) });
  if (options.ifVersion === 0n) all.push({ key, exists: false });
  if (options.ifValue !== undefined) all.push({ key, value: encodeValue(options.ifValue) });
  return all.length > 0 ? { conditions: all, writes: [write] } : { writes: [write] };
}

export function spanToDelete(
  prefix: types.Data,
  options: types.DeleteRangeOptions,
  undefinedOptions: UndefinedOptions,
): Span | undefined {
  checkOptions(options, accepted.deleteRange);
  undefinedOptions.check("deleteRange", options);
  const span = toSpan(prefix, options);
  if (options.end?.length === 0) {
    throw new InvalidArgument("end is empty: to delete up to the end of the prefix, omit it");
  }
  if ((span?.start === "" && span.end === "") !== (options.allKeys ?? false)) {
    throw new InvalidArgument("give either a prefix, a start or an end, or allKeys: true");
  }
  if (options.start?.length === 0 && !options.allKeys) {
    undefinedOptions.report("start", "empty", "deletes from the start of the prefix", true);
  }
  return span;
}
