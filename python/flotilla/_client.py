"""The client's calls. The blocking client in _blocking.py runs the same code."""

import functools
import inspect
import math
import os
import ssl
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any, Concatenate, ParamSpec, TypeVar, overload

from ._batch import Batcher
from ._call import Route
from ._call_batch import AsyncCallBatch
from ._connection import Connection, Response
from ._decorator import Decorated, Transactional, check_finished, named
from ._delete_range import delete_range
from ._drain import Drain
from ._endpoints import Endpoint, Pool
from ._errors import Error, InvalidArgument, OutcomeUnknown
from ._lock import Acquiring, AsyncElection, AsyncLock
from ._opening import Opening
from ._runtime import Flag, Runtime
from ._scan import AsyncScan, Query
from ._session import AsyncSession
from ._snapshot import MAX_ROWS, Keeper, Snapshot
from ._tls import TLS, Path
from ._transaction import (
    AsyncReader,
    AsyncTransaction,
    Function,
    enclosing,
    in_function,
    innermost,
    refuse_other_clients,
    transact,
    view,
)
from ._transport import Transport
from ._types import (
    OMITTED,
    AnySession,
    Data,
    Duration,
    Json,
    Row,
    Span,
    encode,
    given,
    key_list,
    lifetime,
    single_write,
    to_bytes,
    version_of,
)
from ._wait_queue import Waiting, WaitQueue
from ._watch import AsyncWatch

P = ParamSpec("P")
S = TypeVar("S")
T = TypeVar("T")

_DEFAULT_ENDPOINT = "127.0.0.1:7241"  # the first node of "make cluster"


def _awaited(function: Callable[[AsyncTransaction], Any]) -> Function[Any]:
    async def call(tx: AsyncTransaction) -> Any:
        result = function(tx)
        if inspect.isawaitable(result):
            result = await result
        check_finished(result)
        return result

    return named(call, function)


def _token(token: str | None, cert_file: Path | None) -> str:
    """Return the token. A lookup that has found no credentials must not select another user's."""
    if token is not None and token is not OMITTED:
        return token
    if cert_file is not None and cert_file is not OMITTED:
        return ""
    if default := os.environ.get("FLOTILLA_TOKEN", "").strip():
        for name, value in ("token", token), ("cert_file", cert_file):
            given(name, value, " for $FLOTILLA_TOKEN")
    return default


class AsyncClient:
    """Client for asyncio, with the same arguments and calls. It needs the asyncio extra.

    It can be created before the event loop. It sends concurrent reads and writes in batches. A
    cancelled write may still be applied, once.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str] = OMITTED,
        *,
        token: str | None = OMITTED,
        ca_file: Path | None = None,
        cert_file: Path | None = OMITTED,
        key_file: Path | None = None,
        ssl_context: ssl.SSLContext | None = None,
        timeout: float = 30.0,
    ) -> None:
        if not given("endpoints", endpoints, " for $FLOTILLA_API_ENDPOINTS"):
            endpoints = os.environ.get("FLOTILLA_API_ENDPOINTS", _DEFAULT_ENDPOINT)
        listed = endpoints.split(",") if isinstance(endpoints, str) else endpoints
        addresses = [address.strip() for address in listed if address.strip()]
        if not addresses:
            raise InvalidArgument(
                "there are no endpoints: pass the --api address of a node, "
                "or set $FLOTILLA_API_ENDPOINTS to it"
            )
        if not 0 < timeout < math.inf:
            raise InvalidArgument(f"the timeout is {timeout}, but must be positive and finite")
        token = _token(token, cert_file)
        cert_file = None if cert_file is OMITTED else cert_file
        headers = "Content-Type: application/json\r\n"
        if token := token.strip():
            if not token.isprintable():
                raise InvalidArgument("the token has a line break or a control character")
            headers += f"Authorization: Bearer {token}\r\n"
        secure = bool(token) or any(x is not None for x in (ca_file, cert_file, ssl_context))
        parsed = [Endpoint(address, secure) for address in addresses]
        tls = TLS(ssl_context, ca_file, cert_file, key_file) if any(e.tls for e in parsed) else None
        route = Route(*self._io(), Pool(parsed), tls, headers, Flag())
        self._transport = Transport(route, timeout, self._batcher(route))
        self._keeper = Keeper(self._transport)
        self._drain = Drain(self._transport, functools.partial(in_function, self._keeper))
        self._waiting: Waiting = {}

    def _io(self) -> tuple[Runtime, Callable[[Connection], Response]]:
        from ._asyncio import AsyncioResponse, AsyncioRuntime

        return AsyncioRuntime(), AsyncioResponse

    def _batcher(self, route: Route) -> Callable[[], Batcher] | None:
        from ._asyncio_batch import per_loop

        return per_loop(route)

    async def close(self) -> None:
        """Close the connections and watches. Open sessions and their locks end after their TTL."""
        self._transport.close()
        await self._transport.runtime.stop()
        if self._transport.batcher:
            await self._transport.batcher().stop()

    async def quit(self) -> None:
        """Wait for the reads, writes and transactions in progress, refuse new ones, and close.

        It stops waiting if none of them ends for a whole timeout. It does not wait for scans,
        watches, sessions or locks, or for a call that cannot end before quit returns: one that
        the calling signal handler has interrupted, or the caller's own transaction.
        """
        try:
            await self._drain.wait()
        finally:
            await self.close()

    async def __aenter__(self) -> "AsyncClient":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def get(self, key: Data, *, snapshot: int = OMITTED) -> bytes | None:
        """Return a key's value, or None if it does not exist.

        Reads return current data, or with snapshot, the data as of that version.
        """
        row = await self.get_row(key, snapshot=snapshot)
        return None if row is None else row.value

    async def get_row(self, key: Data, *, snapshot: int = OMITTED) -> Row | None:
        """Return a key's value, version and expiry, or None if it does not exist."""
        key = to_bytes(key)
        async with self._drain.call():
            return (await self._snapshot(snapshot).rows([key])).get(key)

    async def get_many(
        self, keys: Iterable[Data], *, snapshot: int = OMITTED
    ) -> list[bytes | None]:
        """Return the values of several keys, from one snapshot."""
        wanted = key_list(keys)
        async with self._drain.call():
            at = self._snapshot(snapshot)
            at.of_view = len(wanted) > MAX_ROWS  # a node checks only the keys of the first request
            rows = await at.rows(wanted)
        return [rows[key].value if key in rows else None for key in wanted]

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
        snapshot: int = OMITTED,
    ) -> AsyncScan:
        """Iterate in order over the keys in [start, end) that have a prefix, from one snapshot.

        The bounds are full keys, which include the prefix. An empty one leaves its side open.
        To get the next page, pass the last row's key as after.

        With a delimiter, the keys that have it after the prefix are listed like directories: there
        is one CommonPrefix for all that are the same up to the delimiter.

        Pages are fetched as the loop needs them. The loop may be slow: the cluster keeps the
        snapshot while the iterator exists, for up to a day or until a disk is nearly full.
        """
        query = Query.of(prefix, start, end, after, delimiter, limit, reverse, keys_only)
        return AsyncScan(self._snapshot(snapshot), query)

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Duration = OMITTED,
        keep_ttl: bool = False,
        session: AnySession = OMITTED,
        if_exists: bool = OMITTED,
        if_version: int = OMITTED,
        if_value: Data = OMITTED,
    ) -> int:
        """Store a value, and return its version.

        The value expires after ttl, or with keep_ttl when the previous one would have, or when a
        session ends. If a condition does not hold, the call raises ConditionFailed.
        """
        write = {"put": encode(value), **lifetime(ttl, keep_ttl, session)}
        return await self._write(single_write(key, write, if_exists, if_version, if_value))

    async def delete(
        self,
        key: Data,
        *,
        session: AnySession = OMITTED,
        if_exists: bool = OMITTED,
        if_version: int = OMITTED,
        if_value: Data = OMITTED,
    ) -> int:
        """Delete a key, which need not exist, and return the version of the deletion.

        Pass the session of an attached key, or it still counts towards the session's 2,047 keys.
        """
        write = {"delete": True, **lifetime(session=session)}
        return await self._write(single_write(key, write, if_exists, if_version, if_value))

    async def add(self, key: Data, delta: int, *, ttl: Duration = OMITTED) -> int:
        """Add to a decimal integer, and return the version, not the sum: for that, use increment.

        A missing key counts as 0. ttl applies only if the key has no expiry yet.
        """
        return await self._write(single_write(key, {"add": str(delta), **lifetime(ttl)}))

    async def increment(self, key: Data, delta: int = 1, *, ttl: Duration = OMITTED) -> int:
        """Add like add, and return the sum just after this addition.

        That takes a second request, and the permission to read the key. If only that request
        fails, the call raises OutcomeUnknown, since the addition must not be repeated.
        """
        key = to_bytes(key)
        request = single_write(key, {"add": str(delta), **lifetime(ttl)})
        failure = "the addition was applied, but its sum cannot be read"
        async with self._drain.call():
            version = await self._transport.write(request, observed=True)
            try:
                rows = await Snapshot(self._keeper, version).rows([key])
            except Error as error:
                raise OutcomeUnknown(f"{failure}: {error}") from error
        if key not in rows:
            raise OutcomeUnknown(f"{failure}: the key has expired")
        return int(rows[key].value)

    def batch(self) -> AsyncCallBatch:
        """Collect calls in an async with block, and run them at its end; see Client.batch."""
        return AsyncCallBatch(self._keeper, self._drain)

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
        """Delete the keys with a prefix, or those in [start, end), or all. It is not atomic.

        The bounds are full keys, within the prefix if there is one. With one bound, name the open
        side: from_start or to_end. The result is the number of deleted keys.
        The call outlasts the timeout while it makes progress.
        """
        span = Span.to_delete(prefix, start, end, from_start, to_end, all_keys)
        async with self._drain.call():
            return await delete_range(self._transport, span)

    @overload
    async def transact(self, function: Callable[[AsyncTransaction], Awaitable[T]]) -> T: ...
    @overload
    async def transact(self, function: Callable[[AsyncTransaction], T]) -> T: ...
    async def transact(self, function: Callable[[AsyncTransaction], Any]) -> Any:
        """Run a function as a strictly serializable transaction; see Client.transact.

        Another task joins it only if it is given tx, and the function must wait for that task.
        """
        return await self._transact(_awaited(function))

    @overload
    async def transact_with_version(
        self, function: Callable[[AsyncTransaction], Awaitable[T]]
    ) -> tuple[T, int]: ...
    @overload
    async def transact_with_version(
        self, function: Callable[[AsyncTransaction], T]
    ) -> tuple[T, int]: ...
    async def transact_with_version(self, function: Callable[[AsyncTransaction], Any]) -> Any:
        """Like transact, but also return the version; see Client.transact_with_version."""
        return await self._transact_with_version(_awaited(function))

    @overload
    def transactional(
        self, function: Callable[Concatenate[AsyncTransaction, P], Awaitable[T]]
    ) -> Transactional[AsyncTransaction, P, Coroutine[Any, Any, T]]: ...
    @overload
    def transactional(
        self, function: Callable[Concatenate[S, AsyncTransaction, P], Awaitable[T]]
    ) -> Callable[Concatenate[S, P], Coroutine[Any, Any, T]]: ...
    def transactional(self, function: Callable[..., Any]) -> Any:
        """Decorate a function so that each call runs as a transaction; see Client.transactional."""
        decorated = Decorated(function)

        async def call(*args: Any, **kwargs: Any) -> Any:
            tx, bound = decorated.bind(AsyncTransaction, args, kwargs)
            return await self._transact(_awaited(bound), tx)

        return decorated.describe(call)

    async def view(
        self, function: Callable[[AsyncReader], Awaitable[T]], *, snapshot: int = OMITTED
    ) -> T:
        """Run a function once, with reads from one snapshot; see Client.view."""
        result: T = await self._view(_awaited(function), snapshot)
        return result

    def watch(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        after: str = OMITTED,
        after_version: int = OMITTED,
    ) -> Opening[AsyncWatch]:
        """Follow every change to the keys that scan would return; see Client.watch."""
        span = Span.of(prefix, start, end)
        return Opening(AsyncWatch._start(self._transport, span, after, after_version))

    def session(self, ttl: Duration = 10.0, *, name: str = "") -> Opening[AsyncSession]:
        """Start a session that a task keeps alive. It outlives its last keep-alive by ttl."""
        return Opening(AsyncSession._start(self._transport, ttl, name))

    def lock(
        self,
        name: Data,
        *,
        timeout: Duration | None = None,
        ttl: Duration = 10.0,
        session: AsyncSession = OMITTED,
    ) -> Opening[AsyncLock]:
        """Wait for a lock, and return it; see Client.lock. A cancelled wait leaves the queue."""
        queue = WaitQueue(self._keeper, self._waiting, to_bytes(name), is_lock=True)
        return Acquiring(AsyncLock(queue, b"", timeout, ttl, session))

    def election(self, name: Data) -> AsyncElection:
        """Return the election with a name."""
        return AsyncElection(WaitQueue(self._keeper, self._waiting, to_bytes(name), is_lock=False))

    def _snapshot(self, version: int) -> Snapshot:
        return Snapshot(self._keeper, version_of("snapshot", version))

    async def _write(self, request: Json) -> int:
        async with self._drain.call():
            return await self._transport.write(request)

    async def _transact_with_version(self, function: Function[T]) -> tuple[T, int]:
        async def call(tx: AsyncTransaction) -> tuple[T, AsyncTransaction]:
            if tx._outer:
                raise InvalidArgument(
                    "a nested transaction has no version: ask for that of the outermost one"
                )
            return await function(tx), tx

        result, tx = await self._transact(named(call, function))
        version = tx._attempt.committed or tx.snapshot
        return result, version or int((await self._transport.new_version())[0])

    async def _transact(self, function: Function[T], tx: AsyncTransaction | None = None) -> T:
        keeper, name = self._keeper, function.__qualname__
        if outer := innermost(tx) if tx else enclosing(keeper, name):
            return await outer._join(function, keeper, writable=True)
        refuse_other_clients(name)
        async with self._drain.call():
            return await transact(keeper, function)

    async def _view(self, function: Function[T], snapshot: int) -> T:
        name, snapshot = function.__qualname__, version_of("snapshot", snapshot)
        if not snapshot and (outer := enclosing(self._keeper, name)):
            return await outer._join(function, self._keeper, writable=False)
        async with self._drain.call():
            return await view(self._keeper, function, snapshot)
