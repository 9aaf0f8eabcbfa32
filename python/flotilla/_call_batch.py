"""The explicit batch. Its calls run the same coroutines as the client's own.

The blocking client sends one request at a time, with up to 256 calls. A call that is stuck, for
example at a lost range, delays the next request by 3 s, and each further group of 1,024 calls by
its timeout. After two timeouts without any answer, the remaining calls fail with Unavailable.

Requests above 16 KiB, values above 256 KiB, and all calls to an endpoint that refuses batches are
sent one after another, and only when the other calls have ended. A stuck call thus delays them by
its timeout, and two stuck ones in a row fail the rest.
"""

import os
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Generator
from typing import Any, Generic, TypeVar

from . import _clock
from ._batch import BatchAttempt, Batcher, Part, Queue, Step
from ._call import Route, pause_after
from ._drain import Drain
from ._errors import BatchFailed, Error, InvalidArgument, Unavailable
from ._runtime import Lane, run
from ._snapshot import Keeper, Snapshot
from ._transport import Transport
from ._types import (
    OMITTED,
    AnySession,
    Data,
    Duration,
    Json,
    Row,
    encode,
    lifetime,
    single_write,
    to_bytes,
    version_of,
)

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)
_Operation = Callable[[Batcher | None], Awaitable[T]]
_Running = Coroutine[Any, Any, None]

# How many calls of a blocking batch are in progress. A request ID must not wait long to be sent.
_WINDOW = 1024
# After this many timeouts without any answer, the remaining calls of a blocking batch fail unsent.
_MAX_SILENT_TIMEOUTS = 2


class Result(Generic[T_co]):
    """The outcome of one call of a batch. It is known after the batch's with block."""

    _value: T_co

    def __init__(self, operation: _Operation[T_co], writes: bool) -> None:
        self._operation: _Operation[T_co] | None = operation
        self._writes, self._done = writes, False
        self._error: Error | None = None

    @property
    def value(self) -> T_co:
        """What the client's call of the same name returns. If the call has failed, this raises."""
        if (error := self.error) is not None:
            raise error
        return self._value

    @property
    def error(self) -> Error | None:
        """Why the call has failed, or None if it has succeeded."""
        if not self._done:
            # Not an Error, which would say that nothing was written.
            raise RuntimeError(
                "the call has no result: its with block is still open, or was interrupted"
            )
        return self._error

    def __repr__(self) -> str:
        if not self._done:
            return "<Result pending>"
        return f"<Result error={self._error!r}>" if self._error else f"<Result {self._value!r}>"

    async def _run(self, batcher: Batcher | None) -> None:
        if operation := self._operation:
            try:
                self._value = await operation(batcher)
            except Error as error:
                self._finish(error)
            else:
                self._finish(None)

    def _finish(self, error: Error | None) -> None:
        self._operation, self._error, self._done = None, error, True


async def _prepare_writes(transport: Transport, results: list[Result[object]]) -> None:
    """Read the version for the request IDs once, or each write would read its own."""
    writes = [result for result in results if result._writes]
    if writes and not transport.recent_version():
        try:
            await transport.new_version()
        except Error as error:
            for result in writes:
                result._finish(error)


class _Calls(ABC):
    def __init__(self, keeper: Keeper, drain: Drain) -> None:
        self._keeper, self._drain = keeper, drain
        self._results: list[Result[object]] = []
        self._used = False
        self._open_in = 0  # a process

    def get(self, key: Data, *, snapshot: int = OMITTED) -> Result[bytes | None]:
        """Add a call of Client.get."""
        read = self._read(key, snapshot)

        async def get(batcher: Batcher | None) -> bytes | None:
            row = await read(batcher)
            return None if row is None else row.value

        return self._add(get, writes=False)

    def get_row(self, key: Data, *, snapshot: int = OMITTED) -> Result[Row | None]:
        """Add a call of Client.get_row."""
        return self._add(self._read(key, snapshot), writes=False)

    def put(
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
    ) -> Result[int]:
        """Add a call of Client.put."""
        write = {"put": encode(value), **lifetime(ttl, keep_ttl, session)}
        return self._commit(single_write(key, write, if_exists, if_version, if_value))

    def delete(
        self,
        key: Data,
        *,
        session: AnySession = OMITTED,
        if_exists: bool = OMITTED,
        if_version: int = OMITTED,
        if_value: Data = OMITTED,
    ) -> Result[int]:
        """Add a call of Client.delete."""
        write = {"delete": True, **lifetime(session=session)}
        return self._commit(single_write(key, write, if_exists, if_version, if_value))

    def add(self, key: Data, delta: int, *, ttl: Duration = OMITTED) -> Result[int]:
        """Add a call of Client.add."""
        return self._commit(single_write(key, {"add": str(delta), **lifetime(ttl)}))

    def _read(self, key: Data, snapshot: int) -> _Operation[Row | None]:
        keeper, wanted, version = self._keeper, to_bytes(key), version_of("snapshot", snapshot)

        async def read(batcher: Batcher | None) -> Row | None:
            return (await Snapshot(keeper, version, batcher=batcher).rows([wanted])).get(wanted)

        return read

    def _commit(self, request: Json) -> Result[int]:
        transport = self._keeper.transport
        return self._add(lambda batcher: transport.write(request, batcher), writes=True)

    def _add(self, operation: _Operation[T], writes: bool) -> Result[T]:
        if not self._open_in:
            raise InvalidArgument("the batch is not open: add calls only inside its with block")
        self._results.append(result := Result(operation, writes))
        return result

    def _enter(self) -> None:
        if self._used:
            raise InvalidArgument("a batch has only one with block: start another")
        self._used, self._open_in = True, os.getpid()

    async def _exit(self, failed: bool) -> None:
        transport, pid = self._keeper.transport, self._open_in
        results, self._results, self._open_in = self._results, [], 0
        if failed or not results:
            return
        if pid != os.getpid():  # or both processes would send the writes
            raise InvalidArgument("the batch belongs to the parent process: start another")
        try:
            async with self._drain.call():
                await self._run(transport, results)
        except InvalidArgument as error:  # the client is closing
            for result in results:
                result._finish(error)
        if errors := tuple(result._error for result in results if result._error):
            failure = BatchFailed(
                f"{len(errors)} of {len(results)} calls have failed; the first error: {errors[0]}"
            )
            failure.errors = errors
            writes = (result for result in results if result._writes)
            failure.maybe_applied = any(not w._error or w._error.maybe_applied for w in writes)
            raise failure from errors[0]

    @abstractmethod
    async def _run(self, transport: Transport, results: list[Result[object]]) -> None:
        """Give each result its value or error."""


class CallBatch(_Calls):
    """Independent calls that are sent together at the end of a with block; see Client.batch."""

    def __enter__(self) -> "CallBatch":
        self._enter()
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        run(self._exit(failed=kind is not None))

    async def _run(self, transport: Transport, results: list[Result[object]]) -> None:
        began, silence = _clock.now(), _MAX_SILENT_TIMEOUTS * transport.timeout
        for i in range(0, len(results), _WINDOW):
            window = results[i : i + _WINDOW]
            if len(results) == 1:
                await results[0]._run(None)
            elif _clock.now() < transport.route.deadline(silence, began):
                await _prepare_writes(transport, window)
                await _BlockingBatcher(transport.route, transport.timeout).run(window)
            else:
                for result in window:
                    result._finish(
                        Unavailable(f"no earlier call was answered within {silence:.3g} s")
                    )


class AsyncCallBatch(_Calls):
    """A CallBatch for async with. Adding a call needs no await."""

    async def __aenter__(self) -> "AsyncCallBatch":
        self._enter()
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        await self._exit(failed=kind is not None)

    async def _run(self, transport: Transport, results: list[Result[object]]) -> None:
        import asyncio  # which a blocking client does not need

        await _prepare_writes(transport, results)
        calls = (result._run(None) for result in results)
        for outcome in await asyncio.gather(*calls, return_exceptions=True):
            if outcome is not None:
                raise outcome


class _Waiter:
    """Suspends a call until _BlockingBatcher resumes it."""

    call: _Running

    def __init__(self, woken: "deque[_Waiter]") -> None:
        self._woken = woken
        self._step: Step | None = None

    def done(self) -> bool:
        return self._step is not None

    def set_result(self, step: Step, /) -> None:
        self._step = step
        self._woken.append(self)

    def __await__(self) -> Generator["_Waiter", None, Step]:
        yield self
        assert self._step is not None
        return self._step


class _BlockingBatcher(Batcher):
    """Runs calls in one thread, with one request at a time. The slowest kinds of call go last."""

    def __init__(self, route: Route, timeout: float) -> None:
        super().__init__(route, _MAX_SILENT_TIMEOUTS)
        self._timeout = timeout
        self._woken: deque[_Waiter] = deque()
        self._first, self._retries = Queue(route), Queue(route)
        self._plain: deque[Part] = deque()
        self._failures = self._paused_for = 0  # the most of any call
        self._backoff = 1
        self._plain_began = 0.0

    def has_spare_slot(self) -> bool:
        return False

    def suspend(self) -> tuple[Awaitable[object], Callable[[], None]]:
        waiter = _Waiter(self._woken)
        return waiter, lambda: waiter.set_result(Step.ANSWERED)

    def submit(self, part: Part) -> Awaitable[Step]:
        part.waiter = waiter = _Waiter(self._woken)
        (self._retries if part.failures else self._first).add(part)
        self._failures = max(self._failures, part.failures)
        return waiter

    async def send_plain(self, part: Part, lane: Lane | None) -> Json:
        part.waiter = waiter = _Waiter(self._woken)
        self._plain.append(part)
        await waiter
        if self.route.closed.is_set:
            raise InvalidArgument("the client is closed")
        # One call that is stuck must not use up the time of those behind it.
        now = _clock.now()
        self._plain_began = self._plain_began or now
        if now < self.route.deadline(_MAX_SILENT_TIMEOUTS * self._timeout, self._plain_began):
            if part.clock:
                part.clock.skip(part.queued, now)
            part.queued = now
        return await part.send_plain(self.route, lane)

    async def run(self, results: list[Result[object]]) -> None:
        calls: list[_Running] = []
        try:
            for result in results:
                calls.append(result._run(self))
                self._resume(calls[-1])
            while self._woken or self._first or self._retries or self._plain:
                if self._woken:
                    self._resume(self._woken.popleft().call)
                elif self._first:
                    await self._send(self._first.take(), backoff=1)
                elif self._retries:
                    await self._retry()
                else:
                    self._plain.popleft().wake(Step.UNFIT)
        finally:
            for call in calls:
                call.close()

    @staticmethod
    def _resume(call: _Running) -> None:
        try:
            waiter: _Waiter = call.send(None)
        except StopIteration:
            return
        waiter.call = call

    async def _retry(self) -> None:
        if self._paused_for < self._failures:  # once for each round
            self._paused_for = self._failures
            pause = min(pause_after(self._failures), self._timeout / 10)
            await self.route.runtime.wait(pause, self.route.closed)
        await self._send(self._retries.take(), self._backoff)

    async def _send(self, parts: list[Part], backoff: int) -> None:
        if parts:
            batch = BatchAttempt(self.route, parts, backoff)
            await batch.send()
            # An overdue batch is closed, so a slow call needs more time at its next attempt.
            if batch.overdue:
                self._backoff = max(self._backoff, 2 * backoff)
