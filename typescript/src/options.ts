// Checks of arguments. JavaScript callers have no compiler, and a misspelled condition or TTL that
// was ignored would write the wrong thing. So would one that a lookup has left undefined, as in
// `{ end: row?.value }`: an option that is present must have a value, unless it is `optional` here.

import { describe, encodeKey, encodeValue, isData, type Key, type Span, toSpan } from "./data.js";
import { InvalidArgument } from "./errors.js";
import { isPosition } from "./position.js";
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
const has = (v: unknown, name: string): v is object => typeof v === "object" && !!v && name in v;

/** For an option whose default cannot change what a call writes, or where it reads. */
const optional =
  (check: Check): Check =>
  (v) =>
    v === undefined ? undefined : check(v);

const [checkedLater, optionalFlag] = [optional(() => undefined), optional(flag)];
const data: Check = (v) => (isData(v) ? undefined : "a string or a Uint8Array");
const nonEmpty: Check = (v) => (isData(v) && v.length > 0 ? undefined : "a full key");
const signal = optional((v) => (has(v, "aborted") ? undefined : "an AbortSignal"));
const isId = (v: unknown): boolean => typeof v === "bigint" && v > 0n && v < 1n << 64n;
const session: Check = (v) =>
  has(v, "id") && isId(Reflect.get(v, "id")) ? undefined : "the session that withSession provides";
const version: Check = (v) => (isId(v) ? undefined : "a version, which is a bigint above 0n");
const position: Check = (v) =>
  isPosition(v)
    ? undefined
    : "the position of a watch's batch, a scan or a view (to read the history after a version, use afterVersion)";
const count: Check = (v) =>
  v === Infinity || (Number.isSafeInteger(v) && (v as number) >= 0)
    ? undefined
    : "an integer of at least 0";
const between =
  (min: number, max: number, wanted: string): Check =>
  (v) =>
    typeof v === "number" && v >= min && v <= max ? undefined : wanted;
const millis = between(Number.MIN_VALUE, Number.MAX_SAFE_INTEGER, "a finite number above 0");
const sessionTtl = optional(between(1000, 86_400_000, "from 1000 to 86400000 milliseconds"));

const call = { signal };
// An empty start is below every key, as it says. An empty end would select them all instead of none.
const bounds = { signal, start: data, end: nonEmpty };
const scan = {
  ...bounds,
  after: checkedLater, // the first page has none
  delimiter: optional(data),
  limit: optional(count),
  reverse: optionalFlag,
  keysOnly: optionalFlag,
};
const conditions = {
  signal,
  ifExists: flag,
  ifVersion: (v: unknown) =>
    v === 0n || isId(v) ? undefined : "a version, or 0n for a key that must not exist",
  ifValue: data,
};
const lifetime = { ttlMs: millis, keepTtl: flag, session };

/** The options of each kind of call. */
export const accepted = {
  client: {
    timeoutMs: optional(millis),
    token: optional(text),
    ca: checkedLater,
    cert: checkedLater,
    key: checkedLater,
    log: optional(callback),
  } satisfies Checks<types.ClientOptions>,
  call,
  get: { signal, snapshot: version },
  scan: { ...scan, snapshot: version },
  put: { ...conditions, ...lifetime },
  delete: { ...conditions, session },
  add: { signal, ttlMs: millis },
  deleteRange: {
    ...bounds,
    start: nonEmpty,
    fromStart: optionalFlag,
    toEnd: optionalFlag,
    allKeys: optionalFlag,
  } satisfies Checks<types.DeleteRangeOptions>,
  watch: {
    ...bounds,
    after: position,
    afterVersion: version,
    progress: optionalFlag,
  } satisfies Checks<types.WatchOptions>,
  progress: { signal, version } satisfies Checks<types.ProgressOptions>,
  session: {
    signal,
    ttlMs: sessionTtl,
    name: optional(text),
  } satisfies Checks<types.SessionOptions>,
  lock: {
    signal,
    ttlMs: sessionTtl,
    waitMs: optional(between(0, Infinity, "a number of at least 0")),
  },
  txScan: scan satisfies Checks<types.ScanOptions>,
  txPut: lifetime satisfies Checks<types.Lifetime>,
  txDelete: { session },
  txAdd: { ttlMs: millis },
  node: {
    signal,
    binary: optional(text),
    flags: optional((v) =>
      Array.isArray(v) && v.every((flag) => typeof flag === "string" && !flag.includes("\0"))
        ? undefined
        : "an array of strings",
    ),
  },
} satisfies Record<string, Record<string, Check>>;

export function checkOptions(options: unknown, checks: Record<string, Check>): void {
  if (Object.prototype.toString.call(options) !== "[object Object]") {
    throw new InvalidArgument(`the options are ${describe(options)}: pass an object`);
  }
  const given = options as Record<string, unknown>;
  // This includes inherited options, which the call would also use.
  for (const name in checks) {
    const wanted = name in given ? checks[name]?.(given[name]) : undefined;
    if (wanted === undefined) continue;
    throw new InvalidArgument(
      `${name} is ${describeOption(given[name])}, but must be ${wanted}: pass that, or omit ${name}`,
    );
  }
  for (const name in given) {
    if (Object.hasOwn(checks, name)) continue;
    throw new InvalidArgument(
      `there is no option ${JSON.stringify(name)}: remove it, or use one of ${Object.keys(checks).join(", ")}`,
    );
  }
}

function describeOption(value: unknown): string {
  if (typeof value === "number" || typeof value === "bigint") return `the ${typeof value} ${value}`;
  return isData(value) && value.length === 0 ? "empty" : describe(value);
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

export function addOf(key: Key, delta: unknown, options: types.AddOptions): wire.Write {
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
  if (options.ifExists !== undefined) all.push({ key, exists: options.ifExists });
  if (options.ifVersion) all.push({ key, version: String(options.ifVersion) });
  if (options.ifVersion === 0n) all.push({ key, exists: false });
  if (options.ifValue !== undefined) all.push({ key, value: encodeValue(options.ifValue) });
  return all.length > 0 ? { conditions: all, writes: [write] } : { writes: [write] };
}

/**
 * Returns what a range deletion selects: a prefix alone, two sides, or all keys. It takes the list
 * of the call's other arguments, because `row && { end: row.value }` must not count as omitted.
 */
export function spanToDelete(
  prefix: types.Data,
  rest: [options?: types.DeleteRangeOptions],
): Span | undefined {
  if (rest.length > 0) checkOptions(rest[0], accepted.deleteRange);
  const [options = {}] = rest;
  const span = toSpan(prefix, options);
  const starts = Number(options.start !== undefined) + Number(options.fromStart ?? false);
  const ends = Number(options.end !== undefined) + Number(options.toEnd ?? false);
  if (starts !== ends || starts > 1) {
    throw new InvalidArgument(
      "a deletion with bounds needs both sides, each once: give start or fromStart: true, and end or toEnd: true",
    );
  }
  if ((span?.start === "" && span.end === "") !== (options.allKeys ?? false)) {
    throw new InvalidArgument("give either a prefix, a start or an end, or allKeys: true");
  }
  return span;
}
