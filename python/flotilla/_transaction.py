"""Transactions: buffered writes, the read set, and the retry loop."""

import base64
import heapq
import inspect
import itertools
import re
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import TypeVar

from ._errors import Conflict, InvalidArgument, VersionTooOld
from ._read import check_limit, read_keys, read_span
from ._session import Session
from ._transport import Transport
from ._types import Data, Duration, Json, Row, Span, encode, lifetime, to_bytes

T = TypeVar("T")


class Transaction:
    """One attempt of Client.transact. It reads one snapshot, and sees its own writes.

    It is safe for concurrent use, but is valid only until the function returns.
    """

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._lock = threading.RLock()
        self._snapshot = ""
        self._calls = 0
        self._too_old: VersionTooOld | None = None
        self._ended = False
        self._rows: dict[bytes, Row | None] = {}  # the keys that were read
        self._spans: list[Span] = []
        self._writes: dict[bytes, list[Json]] = {}  # by key, since it was last replaced

    def get(self, key: Data) -> bytes | None:
        """Return a key's value, or None if it does not exist."""
        row = self.get_row(key)
        return None if row is None else row.value

    def get_row(self, key: Data) -> Row | None:
        """Return a key's value, version and expiry, or None if it does not exist."""
        return self._get_rows([to_bytes(key)])[0]

    def get_many(self, keys: Iterable[Data]) -> list[bytes | None]:
        """Return the values of several keys, in one round trip."""
        return [None if row is None else row.value for row in self._get_rows(key_list(keys))]

    def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
    ) -> Iterator[Row]:
        """Iterate like Client.scan. Only the part that the loop consumes can cause a conflict."""
        check_limit(limit)
        rows = self._scan(Span.of(prefix, start, end), limit, reverse, keys_only)
        return itertools.islice(rows, limit)

    def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        session: Session | None = None,
    ) -> None:
        """Store a value at the commit. The options are those of Client.put."""
        self._write(key, {"put": encode(value), **lifetime(ttl, keep_ttl, id_of(session))})

    def delete(self, key: Data, *, session: Session | None = None) -> None:
        """Delete a key at the commit. The option is that of Client.delete."""
        self._write(key, {"delete": True, **lifetime(None, session=id_of(session))})

    def add(self, key: Data, delta: int, *, ttl: Duration | None = None) -> None:
        """Add to a counter at the commit. Additions do not conflict unless the counter is read."""
        self._write(key, {"add": str(delta), **lifetime(ttl)})

    def _check_open(self) -> None:
        if self._ended:
            raise InvalidArgument("the transaction has ended: use it only inside its function")

    def _write(self, key: Data, write: Json) -> None:
        write["key"] = encode(key)
        with self._lock:
            self._check_open()
            earlier = self._writes.setdefault(to_bytes(key), [])
            if "add" not in write and "keep_ttl" not in write:
                # The commit still depends on the session of a write that is replaced.
                earlier[:] = {w["session"]: w for w in earlier if "session" in w}.values()
            earlier.append(write)

    def _read(self, request: Json) -> Json:
        with self._lock:  # the first read chooses the snapshot for all others
            self._check_open()
            if self._snapshot:
                request = {**request, "snapshot": self._snapshot}
            try:
                page = self._transport.read(request)
            except VersionTooOld as error:
                self._too_old = error
                raise
            self._snapshot = page["snapshot"]
            self._calls += 1
            return page

    def _get_rows(self, keys: list[bytes]) -> list[Row | None]:
        with self._lock:
            self._check_open()
            unread = [
                key
                for key in dict.fromkeys(keys)
                if key not in self._rows
                and all("add" in write for write in self._writes.get(key, ()))
            ]
            found = read_keys(self._read, unread)
            self._rows.update((key, found.get(key)) for key in unread)
            return [_apply(key, self._rows.get(key), self._writes.get(key, [])) for key in keys]

    def _scan(self, span: Span, limit: int | None, reverse: bool, keys_only: bool) -> Iterator[Row]:
        with self._lock:
            own = {key: list(writes) for key, writes in self._writes.items() if key in span}
        if limit is not None:
            limit += len(own)  # they may hide as many rows
        stored = read_span(self._read, span, limit, reverse, keys_only)
        merged = heapq.merge(
            ((row.key, row) for row in stored),
            ((key, None) for key in sorted(own, reverse=reverse)),
            key=lambda pair: pair[0],
            reverse=reverse,
        )
        seen = replace(span)
        noted = False
        last = None
        for key, stored_row in merged:  # a stored row comes before the write to its key
            if key == last:
                continue
            last = key
            if reverse:
                seen.start = key
            else:
                seen.end = key + b"\0"
            if not noted:
                noted = True
                self._spans.append(seen)
            if keys_only and key in own:
                row = None if "delete" in own[key][-1] else Row(key, b"", 0)
            else:
                row = _apply(key, stored_row, own.get(key, []))
            if row is not None:
                yield row
        seen.start, seen.end = span.start, span.end
        if not noted:
            self._spans.append(seen)

    def _commit(self, retry_token: str, failed: bool) -> None:
        with self._lock:
            self._ended = True
        if self._too_old is not None:
            raise Conflict(f"the transaction took too long: {self._too_old}")
        writes = [] if failed else [write for each in self._writes.values() for write in each]
        # One call without a snapshot is current by itself.
        if writes or self._calls > 1 or retry_token:
            self._transport.commit(
                {
                    "snapshot": self._snapshot or "0",
                    "read_keys": [encode(key) for key in self._rows],
                    "read_spans": [span.to_json() for span in self._spans],
                    "writes": writes,
                    "retry_token": retry_token,
                }
            )


def _apply(key: bytes, row: Row | None, writes: list[Json]) -> Row | None:
    """Return what a key holds after a transaction's writes."""
    for write in writes:
        if "put" in write:
            row = Row(key, base64.b64decode(write["put"]), 0)
        elif "delete" in write:
            row = None
        elif row is None or re.fullmatch(rb"[+-]?[0-9]+", row.value):
            row = Row(key, b"%d" % (int(row.value if row else 0) + int(write["add"])), 0)
        else:
            raise InvalidArgument(f"cannot add to {key!r}: its value is not an integer")
    return row


def id_of(session: Session | None) -> int | None:
    return None if session is None else session.id


def key_list(keys: Iterable[Data]) -> list[bytes]:
    if isinstance(keys, str | bytes):
        raise TypeError("pass a list of keys, not one key")
    return [to_bytes(key) for key in keys]


def transact(transport: Transport, function: Callable[[Transaction], T]) -> T:
    """Implement Client.transact."""
    deadline = time.monotonic() + transport.timeout
    token = ""
    while True:
        tx = Transaction(transport)
        committing = False  # a Conflict that the function raises is its own
        try:
            try:
                result = function(tx)
                if inspect.iscoroutine(result) or inspect.isgenerator(result):
                    result.close()
                    raise TypeError(
                        "the function must finish its work before it returns: "
                        "it cannot be async or return a generator"
                    )
            except Exception:
                # The function may have failed because its snapshot was outdated.
                committing = True
                tx._commit(token, failed=True)
                committing = False
                raise
            committing = True
            tx._commit(token, failed=False)
            return result
        except Conflict as conflict:
            if not committing or time.monotonic() >= deadline:
                raise
            token = conflict.retry_token or token  # a repeated request gets none
