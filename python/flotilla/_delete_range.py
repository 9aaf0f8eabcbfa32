"""Range deletions, which go on while they make progress."""

from ._errors import Error, OutcomeUnknown
from ._scan import FIRST_PAGE_BYTES
from ._transport import Transport
from ._types import Json, Span


def _first_left(page: Json, snapshot: str) -> str | None:
    return next((row["key"] for row in page["rows"] if int(row["version"]) <= int(snapshot)), None)


async def delete_range(transport: Transport, span: Span, all_keys: bool) -> int:
    read = {"spans": [span.to_json()], "keys_only": True}
    page = await transport.read(read, FIRST_PAGE_BYTES)
    # With a snapshot, a repeated request spares the keys that are written in the meantime.
    snapshot, cluster = page["snapshot"], page["cluster"]
    request = {"span": span.to_json(), "all": all_keys, "snapshot": snapshot}
    started = False
    try:
        while True:
            try:
                response = await transport.call(
                    "delete-range",
                    request,
                    writes=True,
                    serial=True,
                    overdue=transport.timeout / 2,
                    cluster=cluster,
                )
                return int(response["deleted"])
            except OutcomeUnknown:
                started, before = True, _first_left(page, snapshot)
                page = await transport.read(read, FIRST_PAGE_BYTES)
                if _first_left(page, snapshot) == before:
                    raise
    except Error as error:
        if started and not error.maybe_applied:
            raise OutcomeUnknown(f"some keys may have been deleted, then: {error}") from error
        raise
