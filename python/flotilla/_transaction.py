"""Transactions and views: what their functions get, the retry loop, and nesting."""

import contextlib
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextvars import ContextVar
from typing import TypeVar

from ._attempt import Attempt, MergedScan, compact, replaces
from ._errors import Conflict, InvalidArgument, PermissionDenied, TooLarge
from ._runtime import log
from ._scan import check_limit
from ._signals import from_handler, in_handler
from ._snapshot import Keeper
from ._types import (
    AnySession,
    Data,
    Duration,
    Json,
    Row,
    Span,
    encode,
    key_list,
    lifetime,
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
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
    ) -> AsyncIterator[Row]:
        """Iterate like Client.scan. Only the part that the loop consumes can cause a conflict."""
        span = Span.of(prefix, start, end)
        return MergedScan(
            self._attempt, span, check_limit(limit), reverse, keys_only, self._checked
        )


class AsyncTransaction(AsyncReader):
    """One attempt of a transaction. Its writes are buffered, so they need no await."""

    def __init__(self, attempt: Attempt, checked: bool, writable: bool, nested: bool) -> None:
        super().__init__(attempt, checked)
        self._writable = writable
        # What to undo if this is a nested call, and it fails.
        self._undo: list[tuple[bytes, Json]] | None = [] if nested else None
        self._returned = self._failed = False
        # Concurrent nested calls would overwrite each other's updates, or read unfinished ones.
        self._nested_call = attempt.keeper.transport.runtime.mutex(attempt.keeper.transport.timeout)

    @property
    def no_conflict(self) -> AsyncReader:
        """Reads that never cause a retry. What they return may have changed by the commit."""
        return AsyncReader(self._attempt, checked=False)

    def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        session: AnySession | None = None,
    ) -> None:
        """Store a value at the commit. The options are those of Client.put."""
        self._write(key, {"put": encode(value), **lifetime(ttl, keep_ttl, session)})

    def delete(self, key: Data, *, session: AnySession | None = None) -> None:
        """Delete a key at the commit. The option is that of Client.delete."""
        self._write(key, {"delete": True, **lifetime(None, session=session)})

    def add(self, key: Data, delta: int, *, ttl: Duration | None = None) -> None:
        """Add to a counter at the commit. Additions do not conflict unless the counter is read."""
        self._write(key, {"add": str(delta), **lifetime(ttl)})

    async def delete_range(
        self, prefix: Data = b"", *, start: Data = b"", end: Data = b"", all_keys: bool = False
    ) -> int:
        """Delete at the commit the keys that scan returns, and return their number.

        Any other write to the span is a conflict. Without a prefix, start or end, all_keys must
        be true.
        """
        if all_keys == bool(prefix or start or end):
            raise InvalidArgument("give either a prefix, a start or an end, or all_keys=True")
        rows = self.scan(prefix, start=start, end=end, limit=_MAX_WRITES + 1, keys_only=True)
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

    def _write(self, key: Data, write: Json) -> None:
        if not self._writable:
            raise InvalidArgument("a view cannot write: use transact")
        self._check_open()  # after a fork, the lock may be held forever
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

    async def _call(self, function: "Function[T]") -> T:
        """Call a function, within which the client's other transactions join this one."""
        previous = _current.set({**_current.get({}), self._attempt.keeper: self})
        try:
            return await function(self)
        except BaseException:
            self._failed = True
            raise
        finally:
            self._returned = True
            _current.reset(previous)

    async def _join(self, function: "Function[T]", writable: bool) -> T:
        attempt = self._attempt
        self._check_open()
        inner = AsyncTransaction(attempt, self._checked, writable and self._writable, nested=True)
        with attempt.lock:
            attempt.nested += 1
        try:
            async with self._nested_call if self._writable else contextlib.nullcontext():
                self._check_open()
                try:
                    return await inner._call(function)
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


def enclosing(keeper: Keeper) -> AsyncTransaction | None:
    """Return the transaction that a new one must join.

    A task that outlives a successful transaction is on its own. One that outlives a failed attempt
    must fail too, or a part of that attempt would commit.
    """
    tx = _current.get({}).get(keeper)
    if tx is None or tx._attempt.pid != os.getpid() or (tx._attempt.succeeded and not tx._failed):
        return None
    return None if in_handler(since=AsyncTransaction._call.__code__) else tx


async def view(keeper: Keeper, function: Function[T], version: int) -> T:
    attempt = Attempt(keeper, version)
    tx = AsyncTransaction(attempt, checked=False, writable=False, nested=False)
    try:
        return await tx._call(function)
    finally:
        attempt.succeeded, tx._failed = True, False  # its tasks cannot complete any write of it
        attempt.end()


async def transact(keeper: Keeper, function: Function[T]) -> T:
    """Run a transaction of its own, even within another."""
    deadline = time.monotonic() + keeper.transport.timeout
    token, version, attempts = "", 0, 0
    while True:
        attempt, attempts = Attempt(keeper, version), attempts + 1
        tx = AsyncTransaction(attempt, checked=True, writable=True, nested=False)
        committing = False  # a Conflict that the function raises is its own
        try:
            try:
                result = await tx._call(function)
            except Exception as error:
                # The function may have failed because its snapshot was outdated.
                own = error is not attempt.read_error or isinstance(error, _DEPENDS_ON_KEYS)
                if own and not from_handler(error):
                    committing = True
                    await attempt.commit(token, failed=True)
                    committing = False
                raise
            committing = True
            await attempt.commit(token, failed=False)
            attempt.succeeded = True
            return result
        except Conflict as conflict:
            # However slow a read-only function is, it gets the attempt that cannot conflict.
            verified = conflict.snapshot and attempts == 1
            if not committing or (time.monotonic() >= deadline and not verified):
                raise
            log.debug("attempt %d of a transaction has conflicted: %s", attempts, conflict)
            token = conflict.retry_token or token  # a repeated request gets none
            version = conflict.snapshot
        finally:
            attempt.end()
