"""Transactions and views: what their functions get, the retry loop, and nesting."""

import contextlib
import math
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextvars import ContextVar
from typing import TypeVar

from . import _clock
from ._attempt import Attempt, MergedScan, compact, replaces
from ._call import RetryClock
from ._errors import Conflict, InvalidArgument, PermissionDenied, TooLarge
from ._runtime import log
from ._scan import Query
from ._signals import from_handler, in_handler
from ._snapshot import Keeper
from ._transport import read_lane
from ._types import (
    OMITTED,
    AnySession,
    Data,
    Duration,
    Json,
    Row,
    Span,
    encode,
    key_list,
    lifetime,
    position_of,
    to_bytes,
)

T = TypeVar("T")

_MAX_WRITES = 32_768
# The failures of a read that an outdated snapshot can cause, by leading to a wrong key.
_DEPENDS_ON_KEYS = (InvalidArgument, PermissionDenied)


class AsyncReader:
    """Reads from the snapshot of a view or transaction, and sees the transaction's own writes.

    It is safe for concurrent use, but is valid only until the function returns.
    """

    def __init__(self, attempt: Attempt, checked: bool) -> None:
        self._attempt = attempt
        self._checked = checked  # the reads enter the read set

    @property
    def snapshot(self) -> int:
        """The version that is read, or 0 before the first read has chosen it."""
        return self._attempt.version

    @property
    def position(self) -> str:
        """The position after which a watch of what a view has read gets every later change."""
        attempt = self._attempt
        if not attempt.of_view or not attempt.has_read:
            raise InvalidArgument("only a view has a position, and only after a read")
        return position_of(attempt.cluster, attempt.version)

    async def get(self, key: Data) -> bytes | None:
        """Return a key's value, or None if it does not exist."""
        row = await self.get_row(key)
        return None if row is None else row.value

    async def get_row(self, key: Data) -> Row | None:
        """Return a key's value, version and expiry, or None if it does not exist."""
        return (await self._attempt.get_rows([to_bytes(key)], self._checked))[0]

    async def get_many(self, keys: Iterable[Data]) -> list[bytes | None]:
        """Return the values of several keys, in one round trip."""
        rows = await self._attempt.get_rows(key_list(keys), self._checked)
        return [None if row is None else row.value for row in rows]

    def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        after: Data = b"",
        delimiter: Data = b"",
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
    ) -> AsyncIterator[Row]:
        """Iterate like Client.scan. Only the part that the loop consumes can cause a conflict."""
        query = Query.of(prefix, start, end, after, delimiter, limit, reverse, keys_only)
        return MergedScan(self._attempt, query, self._checked)


class AsyncTransaction(AsyncReader):
    """One attempt of a transaction. Its writes are buffered, so they need no await."""

    def __init__(
        self,
        attempt: Attempt,
        checked: bool,
        writable: bool,
        outer: "AsyncTransaction | None" = None,
    ) -> None:
        super().__init__(attempt, checked)
        self._writable, self._outer = writable, outer
        self._caller = attempt.keeper.transport.runtime.caller()
        # What to undo if this is a nested call, and it fails.
        self._undo: list[tuple[bytes, Json]] | None = [] if outer else None
        self._returned = self._failed = False
        # Concurrent nested calls would overwrite each other's updates, or read unfinished ones.
        transport = attempt.keeper.transport
        self._nested_call = transport.runtime.mutex(transport.timeout, attempt.check_progress)

    @property
    def no_conflict(self) -> AsyncReader:
        """Reads that never cause a retry. What they return may have changed by the commit."""
        return AsyncReader(self._attempt, checked=False)

    def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Duration = OMITTED,
        keep_ttl: bool = False,
        session: AnySession = OMITTED,
    ) -> None:
        """Store a value at the commit. The options are those of Client.put."""
        self._write(key, {"put": encode(value), **lifetime(ttl, keep_ttl, session)})

    def delete(self, key: Data, *, session: AnySession = OMITTED) -> None:
        """Delete a key at the commit. The option is that of Client.delete."""
        self._write(key, {"delete": True, **lifetime(session=session)})

    def add(self, key: Data, delta: int, *, ttl: Duration = OMITTED) -> None:
        """Add to a counter at the commit. Additions do not conflict unless the counter is read."""
        self._write(key, {"add": str(delta), **lifetime(ttl)})

    async def delete_range(
        self,
        prefix: Data = OMITTED,
        *,
        start: Data = OMITTED,
        end: Data = OMITTED,
        from_start: bool = False,
        to_end: bool = False,
        all_keys: bool = False,
    ) -> int:
        """Delete keys at the commit, and return their number. See Client.delete_range.

        Any other write to the span is a conflict.
        """
        span = Span.to_delete(prefix, start, end, from_start, to_end, all_keys)
        self._check_writable()
        rows = self.scan(start=span.start, end=span.end, limit=_MAX_WRITES + 1, keys_only=True)
        keys = [row.key async for row in rows]
        if len(keys) > _MAX_WRITES:
            raise TooLarge(
                f"a transaction can delete {_MAX_WRITES} keys: "
                "use Client.delete_range, which is not atomic"
            )
        for key in keys:
            self.delete(key)
        return len(keys)

    def _check_open(self) -> None:
        self._attempt.check_open()
        if self._returned:
            raise InvalidArgument("the transaction has ended: use it only inside its function")

    def _check_writable(self) -> None:
        if not self._writable:
            raise InvalidArgument("a view cannot write: use transact")
        self._check_open()

    def _write(self, key: Data, write: Json) -> None:
        self._check_writable()  # after a fork, the lock may be held forever
        key = to_bytes(key)
        write["key"] = encode(key)
        with self._attempt.lock:
            self._check_open()
            self._attempt.writes.setdefault(key, []).append(write)
            # A nested function may write through the transaction of an outer one.
            caller = _current.get({}).get(self._attempt.keeper, self)
            within = caller._attempt is self._attempt and not caller._returned
            (caller if within else self)._adopt(key, write)

    def _adopt(self, key: bytes, write: Json) -> None:
        if self._undo is not None:
            self._undo.append((key, write))
        elif replaces(write):
            self._attempt.writes[key] = compact(self._attempt.writes[key])

    def _committed(self) -> bool:
        return self._attempt.succeeded and not self._undone()

    def _undone(self) -> bool:
        return self._failed or (self._outer is not None and self._outer._undone())

    async def _call(self, function: "Function[T]", keeper: Keeper) -> T:
        """Call a function, within which the transactions of keeper's client join this one.

        So do those of every client through which the attempt has been passed to get here.
        """
        current = _current.get({})
        joined = [each for each, tx in current.items() if tx._attempt is self._attempt]
        joined += keeper, self._attempt.keeper
        previous = _current.set({**current, **dict.fromkeys(joined, self)})
        try:
            return await function(self)
        except BaseException:
            self._failed = True
            raise
        finally:
            self._returned = True
            _current.reset(previous)

    async def _join(self, function: "Function[T]", keeper: Keeper, writable: bool) -> T:
        attempt = self._attempt
        self._check_open()
        inner = AsyncTransaction(attempt, self._checked, writable and self._writable, outer=self)
        with attempt.lock:
            attempt.nested += 1
        try:
            async with self._nested_call if self._writable else contextlib.nullcontext():
                self._check_open()
                try:
                    return await inner._call(function, keeper)
                finally:
                    self._conclude(inner)
        finally:
            with attempt.lock:
                attempt.nested -= 1

    def _conclude(self, inner: "AsyncTransaction") -> None:
        """Keep or undo the writes of a nested call. Its reads stay: it has acted on them."""
        made, writes = inner._undo or [], self._attempt.writes
        with self._attempt.lock:
            if inner._failed or self._returned:
                undone = {id(write) for _, write in made}
                for key in {key for key, _ in made}:
                    writes[key] = [write for write in writes[key] if id(write) not in undone]
            else:
                for key, write in made:
                    self._adopt(key, write)
        if not inner._failed:
            self._check_open()


Function = Callable[[AsyncTransaction], Awaitable[T]]

# The innermost transaction of each client. Tasks inherit it from their creators.
_current: ContextVar[Mapping[Keeper, AsyncTransaction]] = ContextVar("flotilla.transaction")
# The entry in Transport.retrying of the innermost transaction that was admitted to retry.
_admitted: ContextVar[object] = ContextVar("flotilla.admitted", default=None)


@contextlib.contextmanager
def outside_transaction() -> Iterator[None]:
    """Keep the calls in a with block, and the tasks that it creates, out of any open transaction.

    Their transactions commit alone, even if the enclosing one fails or runs again.
    """
    previous = _current.set({})
    try:
        yield
    finally:
        _current.reset(previous)


def _inherited(keeper: Keeper) -> AsyncTransaction | None:
    tx = _current.get({}).get(keeper)
    if tx is None or tx._attempt.pid != os.getpid():
        return None
    return None if in_handler(since=AsyncTransaction._call.__code__) else tx


def in_function(keeper: Keeper) -> bool:
    """Return whether the caller runs within the function of a transaction or view."""
    tx = _inherited(keeper)
    return tx is not None and not tx._attempt.ended


def innermost(given: AsyncTransaction) -> AsyncTransaction:
    """Return the nested call of a given transaction in which the caller runs, or else that one."""
    tx = _inherited(given._attempt.keeper)
    return tx if tx and tx._attempt is given._attempt else given


def enclosing(keeper: Keeper, name: str) -> AsyncTransaction | None:
    """Return the transaction that a function must join if it is given none.

    Another task's context does not tell whether the task is a part of the transaction, which must
    not commit alone, or a worker for other requests, whose writes must not be undone with it. So
    its calls fail, unless the transaction has committed.
    """
    if (tx := _inherited(keeper)) is None or tx._committed():
        return None
    remedy = "pass it tx and wait for it, or start the task under flotilla.outside_transaction()"
    if tx._returned:
        raise InvalidArgument(f"{name} runs in a task of a transaction that has ended: {remedy}")
    if tx._caller != keeper.transport.runtime.caller():
        raise InvalidArgument(
            f"{name} runs in another task or thread than the transaction that started it: {remedy}"
        )
    return tx


def refuse_other_clients(name: str) -> None:
    """Refuse a transaction within that of another client, which may use another cluster."""
    for other, tx in _current.get({}).items():
        if tx._writable and not tx._committed() and _inherited(other):
            raise InvalidArgument(
                f"{name} would commit alone, inside a transaction of another client: "
                "pass it tx, or call it under flotilla.outside_transaction()"
            )


async def view(keeper: Keeper, function: Function[T], version: int) -> T:
    attempt = Attempt(keeper, version)
    attempt.of_view = True
    tx = AsyncTransaction(attempt, checked=False, writable=False)
    try:
        return await tx._call(function, keeper)
    finally:
        attempt.succeeded, tx._failed = True, False  # its tasks cannot complete any write of it
        attempt.end()


async def transact(keeper: Keeper, function: Function[T], admit_by: float = math.inf) -> T:
    """Run a transaction of its own, even within another.

    After the time admit_by, it retries without waiting for the client's other transactions.
    """
    with contextlib.ExitStack() as at_end:
        return await _retry(keeper, function, admit_by, at_end)


async def _retry(
    keeper: Keeper, function: Function[T], admit_by: float, at_end: contextlib.ExitStack
) -> T:
    clock = RetryClock()
    deadline = clock.now() + keeper.transport.timeout
    token, version, attempts = "", 0, 0
    cluster = ""  # of the token and the version
    admitted = False
    while True:
        attempt, attempts = Attempt(keeper, version, cluster if version else ""), attempts + 1
        attempt.clock = clock
        tx = AsyncTransaction(attempt, checked=True, writable=True)
        committing = False  # a Conflict that the function raises is its own
        try:
            try:
                result = await tx._call(function, keeper)
            except Exception as error:
                # The function may have failed because its snapshot was outdated.
                own = error is not attempt.read_error or isinstance(error, _DEPENDS_ON_KEYS)
                if own and not from_handler(error) and not _is_timeout(error):
                    committing = True
                    await attempt.commit(token, cluster, failed=True)
                    committing = False
                raise
            committing = True
            await attempt.commit(token, cluster, failed=False)
            attempt.succeeded = True
            return result
        except Conflict as conflict:
            # A read-only function goes on: each snapshot covers more keys than the one before.
            if not committing or (clock.now() >= deadline and not conflict.snapshot):
                raise
            log.debug("attempt %d of a transaction has conflicted: %s", attempts, conflict)
            if conflict.retry_token:  # a repeated request gets none
                token, cluster = conflict.retry_token, conflict._cluster or attempt.cluster
            version = conflict.snapshot
            if not version and not admitted:
                attempt.end()
                seconds = min(deadline - clock.now(), admit_by - _clock.now())
                admitted = await _admit(attempt, attempts == 1, seconds, at_end)
                token = token if admitted else ""
        finally:
            attempt.end()


def _is_timeout(error: Exception) -> bool:
    """Return whether the function has stopped waiting, so that no further call may delay it."""
    # Before Python 3.11, asyncio has its own class. A blocking client does not import asyncio.
    of_asyncio = getattr(sys.modules.get("asyncio"), "TimeoutError", TimeoutError)
    return isinstance(error, (TimeoutError, of_asyncio))


async def _admit(
    failed: Attempt, first: bool, timeout: float, at_end: contextlib.ExitStack
) -> bool:
    """Wait until a transaction may use its retry token, and return whether it may.

    With a token, a commit may queue at the node, where it occupies a connection.
    """
    transport = failed.keeper.transport
    if _admitted.get() in transport.retrying:
        return True  # it shares the slot of a transaction that may be waiting for it
    reads = {*failed.keys, *(span.start for span in failed.spans)}
    # Transactions that share a key only for reading, such as a setting, can commit together.
    keys = reads.intersection(failed.writes) | {
        span.start for span in failed.spans if any(key in span for key in failed.writes)
    }
    release = await transport.runtime.admit_retry(keys, timeout, first)
    if release is None:
        return False
    at_end.callback(release)
    at_end.callback(_admitted.reset, _admitted.set(at_end))
    at_end.callback(read_lane.reset, read_lane.set("retry"))
    at_end.callback(transport.retrying.discard, at_end)
    transport.retrying.add(at_end)
    return True
