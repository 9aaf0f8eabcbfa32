// Range deletions, which go on while they make progress.

import type { Answer } from "./call.js";
import { contains, decodeKey, encodeKey, encodeSpan, type Span } from "./data.js";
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
  const read = { spans: [encodeSpan(keys)], keys_only: true };
  const look = () => transport.read(context, read, { maxBytes: firstPageBytes });
  const covered = transport.aborted.keys().filter((key) => contains(keys, decodeKey(key)));
  const forget = transport.aborted.superseding(covered.map((key) => ({ key })));
  const { message: page, exchange } = await look();
  const firstLeft = (rows: wire.Row[]): string | undefined =>
    rows.find((row) => BigInt(row.version) <= BigInt(page.snapshot))?.key;
  // With a snapshot, a repeated request spares the keys that are written in the meantime.
  const request = { ...selectionOf(keys), snapshot: page.snapshot };
  const overdueMs = transport.route.timeoutMs / 2;
  const options = { writes: true, serial: true, overdueMs, cluster: exchange.cluster };
  // A response counts only the keys of its own attempt. If there were others, the result is the
  // number of keys at the snapshot. They are counted early, while the cluster still has that.
  const count = async (): Promise<number> => {
    let [sum, cursor] = [page.rows.length, page.cursor];
    while (cursor) {
      const next = { ...read, snapshot: page.snapshot, cursor };
      const { message } = await transport.read(context, next, { cluster: exchange.cluster });
      [sum, cursor] = [sum + message.rows.length, message.cursor];
    }
    return sum;
  };
  let [started, left] = [false, firstLeft(page.rows)];
  let answer: Answer<wire.Responses["delete-range"]> | undefined, total: number | undefined;
  try {
    while (!answer) {
      try {
        answer = await transport.call(context, "delete-range", request, options);
      } catch (error) {
        if (!(error instanceof OutcomeUnknown)) throw error;
        started = true;
        const before = left;
        left = firstLeft((await look()).message.rows);
        if (left === before) throw error;
        total ??= await count();
      }
    }
    forget();
    started = true;
    return total ?? (answer.repeated ? await count() : Number(answer.message.deleted));
  } catch (cause) {
    if (request.to_end && cause instanceof InvalidArgument && !transport.route.closed) {
      cause.message +=
        "; toEnd without a prefix needs nodes of this release: upgrade them, or give an end";
    }
    if (!started || !(cause instanceof FlotillaError) || cause.maybeApplied) throw cause;
    throw new OutcomeUnknown(`some keys may have been deleted, then: ${cause.message}`, { cause });
  }
}
