// Range deletions, which go on while they make progress.

import { encodeKey, encodeSpan, type Span } from "./data.js";
import { FlotillaError, InvalidArgument, OutcomeUnknown } from "./errors.js";
import { firstPageBytes } from "./snapshot.js";
import type { Context, Transport } from "./transport.js";
import type * as wire from "./wire.js";

/** Uses bounds where it can, because nodes of the previous release refuse the names of open sides. */
function selectionOf({ start, end }: Span): wire.DeleteRangeRequest {
  // No key is empty.
  if (end !== "") return { span: encodeSpan({ start: start || "\0", end }) };
  if (start === "") return { all: true };
  // Every key from there on has this prefix.
  if (/^\xff+$/.test(start)) return { span: { prefix: encodeKey(start) } };
  return { span: { start: encodeKey(start) }, to_end: true };
}

export async function deleteRange(
  transport: Transport,
  context: Context,
  keys: Span,
): Promise<number> {
  const span = encodeSpan(keys);
  const look = () =>
    transport.read(context, { spans: [span], keys_only: true }, { maxBytes: firstPageBytes });
  const { message: page, exchange } = await look();
  const firstLeft = (rows: wire.Row[]): string | undefined =>
    rows.find((row) => BigInt(row.version) <= BigInt(page.snapshot))?.key;
  // With a snapshot, a repeated request spares the keys that are written in the meantime.
  const request = { ...selectionOf(keys), snapshot: page.snapshot };
  const overdueMs = transport.route.timeoutMs / 2;
  const options = { writes: true, serial: true, overdueMs, cluster: exchange.cluster };
  let [started, left] = [false, firstLeft(page.rows)];
  try {
    for (;;) {
      try {
        const { message } = await transport.call(context, "delete-range", request, options);
        return Number(message.deleted);
      } catch (error) {
        if (!(error instanceof OutcomeUnknown)) throw error;
        started = true;
        const before = left;
        left = firstLeft((await look()).message.rows);
        if (left === before) throw error;
      }
    }
  } catch (cause) {
    if (request.to_end && cause instanceof InvalidArgument && !transport.route.closed) {
      cause.message +=
        "; toEnd without a prefix needs nodes of this release: upgrade them, or give an end";
    }
    if (!started || !(cause instanceof FlotillaError) || cause.maybeApplied) throw cause;
    throw new OutcomeUnknown(`some keys may have been deleted, then: ${cause.message}`, { cause });
  }
}
