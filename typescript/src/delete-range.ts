// Range deletions, which go on while they make progress.

import { encodeSpan, type Span } from "./data.js";
import { FlotillaError, OutcomeUnknown } from "./errors.js";
import { firstPageBytes } from "./snapshot.js";
import type { Context, Transport } from "./transport.js";
import type { Row } from "./wire.js";

export async function deleteRange(
  transport: Transport,
  context: Context,
  keys: Span,
): Promise<number> {
  const span = encodeSpan(keys);
  const look = () =>
    transport.read(context, { spans: [span], keys_only: true }, { maxBytes: firstPageBytes });
  const { message: page, exchange } = await look();
  const firstLeft = (rows: Row[]): string | undefined =>
    rows.find((row) => BigInt(row.version) <= BigInt(page.snapshot))?.key;
  // With a snapshot, a repeated request spares the keys that are written in the meantime.
  const request = { span, all: keys.start === "" && keys.end === "", snapshot: page.snapshot };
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
    if (!started || !(cause instanceof FlotillaError) || cause.maybeApplied) throw cause;
    throw new OutcomeUnknown(`some keys may have been deleted, then: ${cause.message}`, { cause });
  }
}
