// Keys, values, spans and rows, and their conversion to and from the API's messages.

import { Buffer } from "node:buffer";
import { isUint8Array } from "node:util/types";

import { InvalidArgument, TooLarge } from "./errors.js";
import type { Bounds, Data, JsonRow, ScanOptions, WatchEvent } from "./types.js";
import type * as wire from "./wire.js";

const maxKeyBytes = 65_535;

/** A key with one character for each byte, so that `<` and `Map` treat it as the cluster does. */
export type Key = string;

/** The keys in [start, end). An empty end is unbounded. */
export interface Span {
  start: Key;
  end: Key;
}

/** Names the type of a wrong argument. Its value may be a secret. */
export function describe(value: unknown): string {
  if (value === null || value === undefined) return String(value);
  if (typeof value !== "object") return `a ${typeof value}`;
  return `of type ${Object.prototype.toString.call(value).slice("[object ".length, -1)}`;
}

export const isData = (value: unknown): value is Data =>
  typeof value === "string" || isUint8Array(value);

export function toBuffer(data: unknown, name: string): Buffer {
  if (isUint8Array(data)) return Buffer.from(data.buffer, data.byteOffset, data.byteLength);
  if (typeof data !== "string") {
    throw new InvalidArgument(`${name} is ${describe(data)}: pass a string or a Uint8Array`);
  }
  // UTF-8 would replace it, so that different keys would become the same.
  if (!data.isWellFormed()) {
    throw new InvalidArgument(`${name} has half of a surrogate pair: pass valid text, or bytes`);
  }
  return Buffer.from(data);
}

export function toKey(data: unknown, name = "the key"): Key {
  const key = toBuffer(data, name).toString("latin1");
  if (key === "") throw new InvalidArgument(`${name} is empty: pass at least one byte`);
  if (key.length > maxKeyBytes) {
    throw new TooLarge(`${name} has ${key.length} bytes, the limit is ${maxKeyBytes}`);
  }
  return key;
}

export function toKeys(keys: unknown): Key[] {
  if (typeof keys !== "object" || !keys || isUint8Array(keys) || !(Symbol.iterator in keys)) {
    throw new InvalidArgument(`the list of keys is ${describe(keys)}: pass an array of keys`);
  }
  return Array.from(keys as Iterable<unknown>, (key) => toKey(key));
}

export const keyBytes = (key: Key): Buffer => Buffer.from(key, "latin1");
export const quote = (key: Key): string => JSON.stringify(keyBytes(key.slice(0, 100)).toString());
export const encodeKey = (key: Key): string => keyBytes(key).toString("base64");
export const decodeKey = (text: string): Key => Buffer.from(text, "base64").toString("latin1");
export const encodeValue = (data: Data): string => toBuffer(data, "the value").toString("base64");

export const spanOfKey = (key: Key): Span => ({ start: key, end: `${key}\0` });

export function encodeSpan({ start, end }: Span): wire.Span {
  return { start: encodeKey(start), end: encodeKey(end) };
}

export function contains({ start, end }: Span, key: Key): boolean {
  return start <= key && (end === "" || key < end);
}

function prefixEnd(prefix: Key): Key {
  let last = prefix.length - 1;
  while (prefix[last] === "\xff") last--;
  return last < 0 ? "" : prefix.slice(0, last) + String.fromCharCode(prefix.charCodeAt(last) + 1);
}

/** The prefix and the delimiter of a scan that lists keys like directories. */
export interface Grouping {
  prefix: Key;
  delimiter: Key;
}

export function toGrouping(prefix: Data, { delimiter }: ScanOptions): Grouping | undefined {
  if (!delimiter?.length) return undefined;
  return {
    prefix: toBuffer(prefix, "the prefix").toString("latin1"),
    delimiter: toKey(delimiter, "the delimiter"),
  };
}

/** Returns the common prefix that stands for a key, or "" if the key has a row of its own. */
export function commonPrefix(key: Key, grouping: Grouping | undefined): Key {
  if (!grouping) return "";
  const at = key.indexOf(grouping.delimiter, grouping.prefix.length);
  return at < 0 ? "" : key.slice(0, at + grouping.delimiter.length);
}

/** Returns the keys of a span that have the same row as a key. */
export function spanOfRow(key: Key, grouping: Grouping | undefined, within?: Span): Span {
  const common = commonPrefix(key, grouping);
  if (common === "") return spanOfKey(key);
  const span = { start: common, end: prefixEnd(common) };
  if (within && within.start > span.start) span.start = within.start;
  if (within?.end && (span.end === "" || within.end < span.end)) span.end = within.end;
  return span;
}

/** Returns the span that a prefix and its bounds select, or undefined if that can have no key. */
export function toSpan(
  data: Data,
  { start, end }: Bounds,
  { after, reverse }: ScanOptions = {},
  grouping?: Grouping,
): Span | undefined {
  const prefix = toBuffer(data, "the prefix").toString("latin1");
  const span = { start: prefix, end: prefixEnd(prefix) };
  const bound = (value: Data | undefined, name: string): Key => {
    const key = value === undefined ? "" : toBuffer(value, name).toString("latin1");
    // It would select all of the prefix or nothing, and a deletion could not be undone.
    if (key !== "" && !key.startsWith(prefix) && !(name === "end" && key === span.end)) {
      throw new InvalidArgument(
        `${name} is ${quote(key)}, which is outside the prefix ${quote(prefix)}: a bound is a full key, so begin it with the prefix`,
      );
    }
    return key;
  };
  const [from, to, last] = [bound(start, "start"), bound(end, "end"), bound(after, "after")];
  const passed = last === "" ? undefined : spanOfRow(last, grouping);
  if (passed?.end === "" && !reverse) return undefined; // it extends to the last possible key
  for (const key of [from, passed && !reverse ? passed.end : ""]) {
    if (key > span.start) span.start = key;
  }
  for (const key of [to, passed && reverse ? passed.start : ""]) {
    if (key !== "" && (span.end === "" || key < span.end)) span.end = key;
  }
  return contains(span, span.start) ? span : undefined;
}

const decoder = new TextDecoder("utf-8", { ignoreBOM: true });

/** Unlike `Buffer.from`, it does not use the shared pool, which holds other keys' values. */
function decodeBytes(base64: string): Buffer {
  const bytes = Buffer.alloc(Buffer.byteLength(base64, "base64"));
  bytes.write(base64, "base64");
  return bytes;
}

class DecodedRow implements JsonRow {
  readonly key: Uint8Array;
  readonly value: Uint8Array;
  readonly version: bigint;
  readonly expires: Date | undefined;

  constructor(row: wire.Row) {
    this.key = decodeBytes(row.key);
    this.value = decodeBytes(row.value);
    this.version = BigInt(row.version);
    this.expires = row.expires_ms === "0" ? undefined : new Date(Number(row.expires_ms));
  }

  text(): string {
    return decoder.decode(this.value);
  }

  // eslint-disable-next-line @typescript-eslint/no-unnecessary-type-parameters
  json<T>(): T {
    return JSON.parse(this.text()) as T;
  }

  keyText(): string {
    return decoder.decode(this.key);
  }
}

export function decodeRow(row: wire.Row): JsonRow {
  const decoded = new DecodedRow(row);
  return row.is_prefix ? Object.assign(decoded, { isPrefix: true }) : decoded;
}

export function decodeEvent(event: wire.Row & { deleted: boolean }): WatchEvent & JsonRow {
  return Object.assign(new DecodedRow(event), { deleted: event.deleted });
}
