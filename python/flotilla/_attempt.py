"""One attempt of a transaction: its snapshot, read set and buffered writes."""

import math
import os
import re
import threading
from binascii import a2b_base64
from dataclasses import replace

from . import _clock
from ._clusters import differ
from ._errors import Conflict, InvalidArgument, Unavailable, VersionTooOld
from ._runtime import Flag
from ._scan import Query, Scan
from ._snapshot import Keeper, Snapshot
from ._types import CommonPrefix, Json, Row, Span, encode


class Attempt(Snapshot):
    """The state that a transaction's function shares with the nested ones. A view has one too."""

    of_lock = False  # it may write the keys of a lock or election

    def __init__(self, keeper: Keeper, version: int = 0, cluster: str = "") -> None:
        super().__init__(keeper, version, cluster)
        self.pid = os.getpid()
        self.lock = threading.RLock()  # never held while waiting
        self.ended = self.succeeded = self.has_read = False
        self.committed = 0  # the version of its writes
        self.nested = 0  # calls in progress
        self.read_error: BaseException | None = None  # the last
        self.keys: dict[bytes, Row | None] = {}
        self.spans: list[Span] = []
        self.writes: dict[bytes, list[Json]] = {}
        self._first_read = keeper.transport.runtime.mutex()
        self._first_reader: object = None  # the thread or task that began to read first
        self._read_ended = Flag()
        self._reads: set[object] = set()  # in progress
        self._last_read = -math.inf  # when it ended
        self._needs_validation = False
        self._too_old: VersionTooOld | None = None

    def check_open(self) -> None:
        if self.ended:
            raise InvalidArgument("the transaction has ended: use it only inside its function")
        if self.pid != os.getpid():
            raise InvalidArgument("the transaction belongs to the parent process: start another")

    def check_progress(self) -> None:
        """Raise unless the nested call that has kept others waiting for a timeout is reading."""
        transport = self.keeper.transport
        since = _clock.now() - transport.timeout
        if self._reads or self._last_read >= since:
            return
        if transport.route.pool.failed_since(since):  # it may be in a plain call
            raise Unavailable(
                "calls to the cluster are failing, and a nested transaction has timed out"
            )
        raise InvalidArgument(
            "nested transactions run one at a time, and this one has waited for the whole timeout: "
            "do not let one wait for another"
        )

    async def read(self, request: Json, max_bytes: int = 0) -> Json:
        self.check_open()
        self._reads.add(read := object())
        try:
            if not self.version:
                await self._await_first_reader()
            if not self.version:
                async with self._first_read:
                    if not self.version:  # a read without a snapshot is current by itself
                        return await self._read_and_hold(request, max_bytes)
            self._needs_validation = True
            return await self._read_and_hold(request, max_bytes)
        except VersionTooOld as error:
            self._too_old = error
            raise
        except BaseException as error:
            self.read_error = error
            raise
        finally:
            self._last_read = _clock.now()
            self._reads.discard(read)
            self._read_ended.set()

    async def _await_first_reader(self) -> None:
        """Let concurrent reads continue together. A mutex would release them into many batches."""
        runtime = self.keeper.transport.runtime
        with self.lock:
            first = self._first_reader = self._first_reader or runtime.caller()
        if first != runtime.caller():
            await runtime.wait(None, self._read_ended)

    async def _read_and_hold(self, request: Json, max_bytes: int) -> Json:
        page = await super().read(request, max_bytes)
        self.has_read = True
        if not self.ended:
            key = request["keys"][0] if "keys" in request else request["spans"][0]["start"]
            self.keeper.hold(self, a2b_base64(key))
        return page

    def belongs_to(self, request: Json) -> None:
        """Do nothing, since the function may still read any key."""

    def scan_ended(self) -> None:
        """Keep the snapshot, for the other reads."""

    async def get_rows(self, keys: list[bytes], checked: bool) -> list[Row | None]:
        self.check_open()
        with self.lock:
            own = {key: compact(self.writes.get(key, [])) for key in keys}
        unread = [k for k in own if k not in self.keys and all("add" in w for w in own[k])]
        found = await self.rows(unread)
        with self.lock:
            self.check_open()
            if checked:
                self.keys.update((key, found.get(key)) for key in unread)
        return [_apply(key, found.get(key) or self.keys.get(key), own[key]) for key in keys]

    def end(self) -> None:
        self.ended = True
        self.keeper.release(self)

    async def commit(self, retry_token: str, token_cluster: str, failed: bool) -> None:
        """Commit the attempt, or if its function has failed, only validate its reads."""
        self.check_open()
        with self.lock:
            self.ended = True
        if self.nested and not failed:
            raise InvalidArgument("a nested transaction is still running: wait for it to return")
        if self._too_old is not None:
            raise Conflict(f"the transaction took too long: {self._too_old}")
        if differ(token_cluster, self.cluster or self.keeper.transport.clusters.current):
            retry_token = ""
        writes = [] if failed else [w for each in self.writes.values() for w in compact(each)]
        if writes or retry_token or (self._needs_validation and (self.keys or self.spans)):
            version = await self.keeper.transport.commit(
                {
                    "snapshot": str(self.version),
                    "read_keys": [encode(key) for key in self.keys],
                    "read_spans": [span.to_json() for span in self.spans],
                    "writes": writes,
                    "retry_token": retry_token,
                    "cluster": self.cluster or (token_cluster if retry_token else ""),
                    "clock": self.clock,
                    "of_lock": self.of_lock,
                }
            )
            self.committed = version if writes else 0


def replaces(write: Json) -> bool:
    return "add" not in write and "keep_ttl" not in write


def compact(writes: list[Json]) -> list[Json]:
    """Return a key's writes without those that were replaced."""
    for i in reversed(range(1, len(writes))):
        if replaces(writes[i]):
            # The commit still depends on the session of a write that is replaced.
            return [*{w["session"]: w for w in writes[:i] if "session" in w}.values(), *writes[i:]]
    return list(writes)


def _apply(key: bytes, row: Row | None, writes: list[Json]) -> Row | None:
    """Return what a key holds after a transaction's writes."""
    for write in writes:
        if "put" in write:
            row = Row(key, a2b_base64(write["put"]), 0)
        elif "delete" in write:
            row = None
        elif row is None or re.fullmatch(rb"[+-]?[0-9]+", row.value):
            row = Row(key, b"%d" % (int(row.value if row else 0) + int(write["add"])), 0)
        else:
            raise InvalidArgument(f"cannot add to {key!r}: its value is not an integer")
    return row


class MergedScan:
    """Merges a scan with the writes before its first row, and notes the part that is consumed."""

    def __init__(self, attempt: Attempt, query: Query, checked: bool) -> None:
        self._attempt, self._query, self._left = attempt, query, query.limit
        self._unnoted = checked
        self._seen = replace(query.span)
        # The next is last. A common prefix has the last write of each of its keys.
        self._own: list[tuple[bytes, list[Json]]] = []
        self._stored: Scan | None = None
        self._next_stored: Row | None = None

    def __aiter__(self) -> "MergedScan":
        return self

    async def __anext__(self) -> Row:
        stored = self._stored = self._stored or self._start()
        while self._left:
            row = self._next_stored = self._next_stored or await anext(stored, None)
            if self._own and (row is None or self._is_due(self._own[-1][0], row.key)):
                key, writes = self._own[-1]
            elif row is not None:
                key, writes = row.key, []
            else:
                self._note(None)
                break
            row = row if row is not None and row.key == key else None
            listed = bool(writes and self._query.common_prefix(key))
            # A step may be cancelled while it waits, so it consumes nothing before this.
            exists = listed and await self._has_key(key, writes, row is not None)
            if writes:
                self._own.pop()
            if row is not None:
                self._next_stored = None
            self._note(key)
            if listed:
                row = CommonPrefix(key) if exists else None
            elif writes and self._query.keys_only:
                row = None if "delete" in writes[-1] else Row(key, b"", 0)
            else:
                row = _apply(key, row, writes)
            if row is not None:
                self._left -= 1
                return row
        raise StopAsyncIteration

    def _start(self) -> Scan:
        self._attempt.check_open()
        query, own = self._query, dict[bytes, list[Json]]()
        with self._attempt.lock:
            for key, writes in self._attempt.writes.items():
                if not writes or key not in query.span:
                    continue
                if common := query.common_prefix(key):
                    own.setdefault(common, []).append(writes[-1])
                else:
                    own[key] = compact(writes)
        self._own = sorted(own.items(), reverse=not query.reverse)
        limit = self._left + len(own)  # they may hide as many rows
        return Scan(self._attempt, replace(query, limit=limit))

    async def _has_key(self, common: bytes, writes: list[Json], is_stored: bool) -> bool:
        """Return whether a common prefix has a key after the transaction's writes below it."""
        if any("delete" not in write for write in writes):
            return True
        if not is_stored:
            return False
        deleted = {a2b_base64(write["key"]) for write in writes}
        span = self._query.span.within(self._query.span_of_row(common))
        async for row in Scan(self._attempt, Query(span, len(deleted) + 1, keys_only=True)):
            if row.key not in deleted:
                return True
        return False

    def _is_due(self, own: bytes, stored: bytes) -> bool:
        return own >= stored if self._query.reverse else own <= stored

    def _note(self, key: bytes | None) -> None:
        """Extend the read set over a row, or to the end of the span."""
        query = self._query
        if key is None:
            last = query.span
        elif query.delimiter:
            last = query.span.within(query.span_of_row(key))
        else:
            last = Span(key, key + b"\0")
        if query.reverse:
            self._seen.start = last.start
        else:
            self._seen.end = last.end
        if self._unnoted:
            self._unnoted = False
            self._attempt.spans.append(self._seen)
