"""Scans, which fetch each page when it is needed."""

import math
from collections import deque
from dataclasses import dataclass
from typing import TypeVar

from ._errors import InvalidArgument
from ._snapshot import MAX_ROWS, Snapshot
from ._types import Data, Json, Row, Span, encode, position_of, row_of, to_bytes

S = TypeVar("S", bound="Scan")

# A loop may stop at any row, so pages start small and grow. What is fetched is then a bounded
# multiple of what is consumed.
FIRST_PAGE_BYTES = 64 << 10
_FIRST_PAGE_ROWS = 256
_GROWTH = 4
_MAX_SCALE = 64


@dataclass
class Query:
    """What a scan selects."""

    span: Span
    limit: float
    reverse: bool = False
    keys_only: bool = False
    prefix: bytes = b""
    delimiter: bytes = b""

    @classmethod
    def of(
        cls,
        prefix: Data,
        start: Data,
        end: Data,
        after: Data,
        delimiter: Data,
        limit: int | None,
        reverse: bool,
        keys_only: bool,
    ) -> "Query":
        if limit is not None and limit < 0:
            raise InvalidArgument(f"the limit is {limit}, but must not be negative")
        prefix, after = to_bytes(prefix), to_bytes(after)
        rows = math.inf if limit is None else limit
        span = Span.of(prefix, start, end)
        query = cls(span, rows, reverse, keys_only, prefix, to_bytes(delimiter))
        if after:
            if not after.startswith(prefix):
                raise InvalidArgument(
                    f"after is {after!r}, which is outside the prefix {prefix!r}: "
                    "pass the key of the last row"
                )
            last = query.span_of_row(after)
            if reverse:
                query.span = span.within(Span(b"", last.start))
            else:  # a common prefix may extend to the last possible key
                query.span = span.within(Span(last.end, b"")) if last.end else Span(after, after)
        return query

    def common_prefix(self, key: bytes) -> bytes:
        """Return the common prefix that stands for a key, or no bytes if it has a row itself."""
        at = key.find(self.delimiter, len(self.prefix)) if self.delimiter else -1
        return key[: at + len(self.delimiter)] if at >= 0 else b""

    def span_of_row(self, key: bytes) -> Span:
        """Return the keys that have the same row as a key."""
        common = self.common_prefix(key)
        return Span.of(common, b"", b"") if common else Span(key, key + b"\0")

    def to_json(self) -> Json:
        span = self.span.to_json()
        request = {"spans": [span], "reverse": self.reverse, "keys_only": self.keys_only}
        if self.delimiter:  # a node that lacks the field refuses it, even if it is empty
            span["prefix"], request["delimiter"] = encode(self.prefix), encode(self.delimiter)
        return request


class Scan:
    """An iterator over the rows of a span.

    It is no asynchronous generator, because a cancelled step would end that as if it were complete.
    """

    def __init__(self, snapshot: Snapshot, query: Query) -> None:
        self._snapshot = snapshot
        self._request = query.to_json()
        snapshot.belongs_to(self._request)
        self._left = query.limit  # rows to fetch
        self._scale = 1
        self._page: deque[Json] = deque()
        self._fetching = False

    def __aiter__(self: S) -> S:
        return self

    async def __anext__(self) -> Row:
        while self._left and not self._page:
            await self._fetch()
        if self._snapshot.keeper.starved():
            await self._snapshot.keeper.touch()
        if not self._page:
            raise StopAsyncIteration
        return row_of(self._page.popleft())

    async def _fetch(self) -> None:
        if self._fetching:
            raise InvalidArgument("the scan is already being read: iterate over it in one task")
        self._request["limit"] = int(min(self._left, _FIRST_PAGE_ROWS * self._scale, MAX_ROWS))
        try:
            self._fetching = True
            page = await self._snapshot.read(self._request, FIRST_PAGE_BYTES * self._scale)
        finally:
            self._fetching = False
        self._page.extend(page["rows"])
        self._left = self._left - len(self._page) if page["cursor"] else 0
        self._request["cursor"] = page["cursor"]
        self._scale = min(self._scale * _GROWTH, _MAX_SCALE)
        if not self._left:
            self._snapshot.scan_ended()
        elif self._page:
            self._snapshot.keeper.hold(self._snapshot, row_of(self._page[-1]).key)


class AsyncScan(Scan):
    """An iterator over rows; see Client.scan."""

    @property
    def position(self) -> str:
        """The position after which a watch of the same keys gets every later change.

        It is known once the loop has reached the end of the span.
        """
        # A range that was not read can still commit a write below the snapshot.
        if self._request.get("cursor") != "" or self._page:
            raise InvalidArgument(
                "the scan has no position before the end of its span: read all of it, without limit"
            )
        return position_of(self._snapshot.cluster, self._snapshot.version)
