"""Reads that may take several pages."""

from collections.abc import Callable, Iterator, Sequence

from ._errors import InvalidArgument
from ._types import Json, Row, Span, encode, row_of

Read = Callable[[Json], Json]

_MAX_KEYS = 10_000  # in one request


def read_keys(read: Read, keys: Sequence[bytes]) -> dict[bytes, Row]:
    """Return the rows of those keys that exist, from one snapshot."""
    rows: dict[bytes, Row] = {}
    request: Json = {}
    for i in range(0, len(keys), _MAX_KEYS):
        request["keys"] = [encode(key) for key in keys[i : i + _MAX_KEYS]]
        while True:
            page = read(request)
            rows.update((row.key, row) for row in map(row_of, page["rows"]))
            request.update(snapshot=page["snapshot"], cursor=page["cursor"])
            if not page["cursor"]:
                break
    return rows


def check_limit(limit: int | None) -> None:
    if limit is not None and limit < 0:
        raise InvalidArgument(f"the limit is {limit}, but must not be negative")


def read_span(
    read: Read, span: Span, limit: int | None, reverse: bool, keys_only: bool
) -> Iterator[Row]:
    """Yield the rows of a span from one snapshot, and fetch each page when it is needed."""
    request: Json = {"spans": [span.to_json()], "reverse": reverse, "keys_only": keys_only}
    while limit != 0:
        page = read({**request, "limit": min(limit or 0, _MAX_KEYS)})
        yield from map(row_of, page["rows"])
        if not page["cursor"]:
            return
        request["cursor"] = page["cursor"]
        if limit is not None:
            limit -= len(page["rows"])
