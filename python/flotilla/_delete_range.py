"""Range deletions, which go on while they make progress."""

from base64 import b64decode

from ._errors import Error, InvalidArgument, OutcomeUnknown
from ._scan import FIRST_PAGE_BYTES
from ._transport import Transport
from ._types import Json, Span, encode


def _first_left(page: Json, snapshot: str) -> str | None:
    return next((row["key"] for row in page["rows"] if int(row["version"]) <= int(snapshot)), None)


def _selection(span: Span) -> Json:
    """Return a span as the API takes it. Older nodes refuse the names of open sides."""
    if span.end:
        return {"span": Span(span.start or b"\0", span.end).to_json()}  # no key is empty
    if not span.start:
        return {"all": True}
    if not span.start.strip(b"\xff"):
        return {"span": {"prefix": encode(span.start)}}
    return {"span": {"start": encode(span.start)}, "to_end": True}


async def _count(transport: Transport, read: Json, first: Json) -> int:
    """Return the number of keys at the snapshot of a read's first page."""
    count, page = len(first["rows"]), first
    while page["cursor"]:
        request = {**read, "snapshot": first["snapshot"], "cursor": page["cursor"]}
        page = await transport.read(request, cluster=first["cluster"])
        count += len(page["rows"])
    return count


async def delete_range(transport: Transport, span: Span) -> int:
    read = {"spans": [span.to_json()], "keys_only": True}
    forget = transport.superseding(key for key in transport.cancelled() if b64decode(key) in span)
    first = page = await transport.read(read, FIRST_PAGE_BYTES)
    # With a snapshot, a repeated request spares the keys that are written in the meantime.
    snapshot, cluster = page["snapshot"], page["cluster"]
    request = {**_selection(span), "snapshot": snapshot}
    # A response counts only the keys of its own attempt. If there were others, the result is the
    # number of keys at the snapshot. They are counted early, while the cluster still has that.
    started, total = False, None
    try:
        while True:
            attempts: set[object] = set()
            try:
                response = await transport.call(
                    "delete-range",
                    request,
                    writes=True,
                    serial=True,
                    overdue=transport.timeout / 2,
                    cluster=cluster,
                    in_doubt=attempts,
                )
                break
            except OutcomeUnknown:
                started, before = True, _first_left(page, snapshot)
                page = await transport.read(read, FIRST_PAGE_BYTES)
                if _first_left(page, snapshot) == before:
                    raise
                if total is None:
                    total = await _count(transport, read, first)
        forget()
        if total is None and len(attempts) > 1:
            started = True
            total = await _count(transport, read, first)
        return int(response["deleted"]) if total is None else total
    except Error as error:
        if started and not error.maybe_applied:
            raise OutcomeUnknown(f"some keys may have been deleted, then: {error}") from error
        if "to_end" in request and isinstance(error, InvalidArgument):  # the read took the span
            raise InvalidArgument(f"{error}; until all nodes are upgraded, give an end") from error
        raise
