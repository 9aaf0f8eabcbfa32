"""Reads and commits that share a request. docs/guide/api.md has the rules.

A batch is one attempt of each of its calls, and is never sent again. A call that it does not answer
continues by itself, with its own request ID, deadline and doubts: as a plain call, or in another
batch. A Batcher decides when calls are sent; everything else is the same for both clients.
"""

import enum
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Protocol

from . import _clock
from ._call import (
    TRANSIENT,
    Call,
    RetryClock,
    Route,
    check_doubt,
    decode,
    read_body,
    send_plain,
    timed_out,
    to_json,
)
from ._connection import Connection, NetworkError, Refusal, Response, Stalled
from ._endpoints import Target
from ._errors import Conflict, Error, InvalidArgument, from_json
from ._runtime import Lane, log
from ._signals import from_handler
from ._types import Json
from ._write_order import Repeat, WriteOrder

_MAX_CALLS = 256
_MAX_BYTES = 256 << 10
_MAX_CALL_BYTES = 16 << 10
_MAX_READ_BYTES = 256 << 10
# What a BatchCall adds to its request.
_ENVELOPE_BYTES = 64
# How long a target gets no batch after it has refused one.
_REFUSED_SECONDS = 60.0
# The shortest timeout of an attempt.
_MIN_SECONDS = 0.01


class Step(enum.Enum):
    """Why a call has stopped waiting."""

    ANSWERED = enum.auto()
    LONE = enum.auto()  # there is no other call to share a batch with
    UNFIT = enum.auto()  # it must be a plain call
    RETRY = enum.auto()  # its attempt has failed or is overdue, or its time is short


class Waiter(Protocol):
    """The part of asyncio.Future that wakes a call. It is also done if the call is cancelled."""

    def done(self) -> bool: ...

    def set_result(self, step: Step, /) -> None: ...


class Part:
    """A read or commit that may be sent in a batch."""

    waiter: Waiter
    answer: Json | Error | None = None
    deadline = 0.0  # set when it first leaves a queue
    failures = 0
    stuck = False  # a batch has kept it waiting for too long
    last_failure: tuple[object, Exception] = ("the client", Exception("earlier calls are slow"))

    def __init__(
        self,
        path: str,
        request: Json,
        timeout: float,
        queued: float,
        writes: bool,
        cluster: str,
        clock: RetryClock | None,
        of_lock: bool,
        of_view: bool,
    ) -> None:
        self.path, self.request, self.writes, self.cluster = path, request, writes, cluster
        self.timeout, self.queued, self.clock = timeout, queued, clock
        self.of_lock, self.of_view = of_lock, of_view
        self.batches: dict[BatchAttempt, int] = {}  # that may still answer, with its index in each
        self.in_doubt: set[object] = set()
        # A large value is not encoded while it waits, since that would double its memory.
        size = 0
        for write in request.get("writes", ()):
            size += len(write.get("put", ""))
        self.body = to_json(request) if size <= _MAX_CALL_BYTES else ""

    def wake(self, step: Step) -> None:
        if not self.waiter.done():
            self.waiter.set_result(step)

    def expire(self) -> None:
        self.deadline = _clock.now()  # a timer may fire early
        self.wake(Step.RETRY)

    def take_answer(self) -> Json | None:
        if isinstance(self.answer, Error):
            raise self.answer
        return self.answer

    def restart_wait(self) -> None:
        """Let the call wait for a slot like a new one, with the time that it has left."""
        if self.deadline:
            self.queued = _clock.now()
            self.timeout, self.deadline = max(self.deadline - self.queued, _MIN_SECONDS), 0.0

    def send_plain(self, route: Route, lane: Lane | None) -> Coroutine[Any, Any, Json]:
        return send_plain(
            route,
            self.path,
            self.body or self.request,
            self.timeout,
            self.queued,
            lane,
            self.clock,
            writes=self.writes,
            cluster=self.cluster,
            of_lock=self.of_lock,
            of_view=self.of_view,
            in_doubt=self.in_doubt,
        )


class Queue:
    """The calls that wait to be sent, by the cluster of their versions."""

    def __init__(self, route: Route) -> None:
        self._route = route
        self._parts: dict[str, deque[Part]] = {}

    def __bool__(self) -> bool:
        return bool(self._parts)

    def add(self, part: Part) -> None:
        if (parts := self._parts.get(part.cluster)) is None:
            parts = self._parts[part.cluster] = deque()
        parts.append(part)

    def take(self) -> list[Part]:
        """Remove and return the calls of the next batch. All of them may have been cancelled."""
        cluster = next(iter(self._parts))
        waiting, taken, size = self._parts.pop(cluster), list[Part](), 0
        route, now = self._route, _clock.now()
        while waiting and len(taken) < _MAX_CALLS:
            if (size := size + len(waiting[0].body) + _ENVELOPE_BYTES) > _MAX_BYTES:
                break
            if (part := waiting.popleft()).waiter.done():
                continue
            if part.deadline:
                needed = _MIN_SECONDS
            else:  # nothing interrupts a first attempt before it is overdue
                part.deadline = route.deadline(part.timeout, part.queued, part.clock)
                needed = part.timeout / 2
            if part.deadline - now < needed or route.closed.is_set:
                part.wake(Step.RETRY)
            else:
                taken.append(part)
        if waiting:
            self._parts[cluster] = waiting  # after the other clusters
        return taken


class BatchAttempt(Call):
    """One request with several calls. It uses the steps of a Call, but never retries.

    Args:
        backoff: Multiplies the time after which a silent batch is overdue.
        late_answers: How long an overdue batch stays open, as a multiple of that time.
    """

    def __init__(
        self, route: Route, parts: list[Part], backoff: int = 1, late_answers: int = 0
    ) -> None:
        timeout = max(part.timeout for part in parts)
        super().__init__(route, "batch", "", timeout, cluster=parts[0].cluster)
        self._overdue *= backoff
        self._late_answers = late_answers
        self._deadline = max(part.deadline for part in parts)
        self._sent: Sequence[int] = ()  # the keys of waiting, by their index in the request
        self._cluster: str | None = None  # that has answered
        self._failing = False  # a call has got a transient error
        self._reusable = True
        self.waiting = dict(enumerate(parts))
        for i, part in self.waiting.items():
            part.batches[self] = i
        self.began = self.progressed = _clock.now()
        self.latency: float | None = None  # of the first result
        # The size of the request, until the node has shown that it has received it.
        self.uploading = sum(len(part.body) + _ENVELOPE_BYTES for part in parts)
        self.overdue = False
        self.released = False  # the calls have moved on, but still take an answer
        # Called after results, when the batch is overdue, and when a call has left it.
        self.on_change: Callable[[BatchAttempt], None] = lambda _: None

    async def send(self) -> None:
        """Send the calls, and wake each with its result, or else with its next step."""
        try:
            if connection := await self._open_connection():
                await self._exchange(self._open[connection], connection)
        finally:
            for connection in self._open:
                connection.close()
        self.end(Step.RETRY)

    def mark_stuck(self) -> None:
        for part in self.waiting.values():
            part.stuck = True

    def forget(self, part: Part) -> None:
        if not self.released:  # so the call was cancelled, or another batch has answered it
            self._note_cancelled()
        del self.waiting[part.batches.pop(self)]
        self.on_change(self)

    def end(self, step: Step) -> None:
        self._release_calls(step)
        for part in self.waiting.values():
            del part.batches[self]
        self.waiting.clear()

    def _release_calls(self, step: Step) -> None:
        if not self.released:
            self.released = True
            for part in self.waiting.values():
                part.last_failure = self._last or part.last_failure
                part.wake(step)

    async def _open_connection(self) -> Connection | None:
        route, pool = self._route, self._route.pool
        until = min(self.began + self._overdue, self._deadline)
        while not route.closed.is_set:
            try:
                await self._choose_cluster()
            except InvalidArgument:  # which each plain call raises
                self.end(Step.UNFIT)
                break
            target, cluster = pool.choose(self._tried), route.clusters.current
            self._pending = target, _clock.now()
            if _clock.now() < target.refused_batch + _REFUSED_SECONDS:
                self.end(Step.UNFIT)
                break
            if connection := pool.take(target, cluster) or await self._connect(target):
                self._open[connection], self._expected[connection] = target, cluster
                return connection
            if self._tried.issuperset(pool.targets()) or _clock.now() >= until:
                break
        if self._refusals:  # a plain call decides whether they are definite
            self.end(Step.UNFIT)
        return None

    def _encode(self) -> bytes:
        now, calls = _clock.now(), []
        for part in [part for part in self.waiting.values() if part.waiter.done()]:
            del self.waiting[part.batches.pop(self)]
        self._sent = list(self.waiting)
        parts = list(enumerate(self.waiting.values()))
        self._lock_calls = ",".join(str(i) for i, p in parts if p.of_lock)
        self._view_calls = ",".join(str(i) for i, p in parts if p.of_view)
        for part in self.waiting.values():
            ms = int(min(max(part.deadline - now, _MIN_SECONDS), 3600) * 1000)
            limit = f',"max_read_bytes":{_MAX_READ_BYTES}' if part.path == "read" else ""
            calls.append(f'{{"{part.path}":{part.body},"timeout_ms":{ms}{limit}}}')
            if part.writes:  # the upload continues even if this call ends
                part.in_doubt.add(self)
        return f'{{"calls":[{",".join(calls)}]}}'.encode()

    def _note_not_run(self) -> None:
        for part in self.waiting.values():
            part.in_doubt.discard(self)

    async def _exchange(self, target: Target, connection: Connection) -> None:
        self._body = self._encode()
        if not self.waiting or self._route.closed.is_set:
            return self._note_not_run()
        await self._send(target, connection)
        if not connection.intact:
            self._note_not_run()
        if connection not in self._open:
            return self.end(Step.UNFIT if self._refusals else Step.RETRY)
        connection.stall = self._overdue
        response, status = self._route.response(connection), 0
        try:
            while not status:
                try:
                    status = await response.status()
                except Stalled as error:
                    self._note_stall(target, connection, error)
            connection.cluster = response.header("flotilla-cluster") or connection.cluster
            if status != 200:
                body = await read_body(response, status)
                self._route.clusters.check_answer(response, self._expected[connection])
                decode(body, status)
            await self._receive_results(target, connection, response)
        except (NetworkError, Error) as error:
            refused = isinstance(error, Error) and error.code not in TRANSIENT
            if status != 200 and (refused or isinstance(error, Refusal)):
                log.info("%s has refused a batch, so calls are sent separately: %s", target, error)
                target.refused_batch = _clock.now()
                self._note_not_run()
                self.end(Step.UNFIT)
            elif self.waiting and not self.overdue:
                self._fail(target, error, broken=status != 429)

    async def _receive_results(
        self, target: Target, connection: Connection, response: Response
    ) -> None:
        while self.waiting or not self._route.closed.is_set:
            try:
                line = await response.readline()
            except Stalled as error:
                self._note_stall(target, connection, error)
                continue
            if not line:
                if self.waiting:
                    raise NetworkError("the connection was closed before the response ended")
                self._release(connection, self._reusable, response)
                if self._failing:  # the release has made the target current again
                    self._route.pool.avoid(target, broken=False)
                return
            if self._cluster is None:
                self._route.clusters.check_answer(response, self._expected[connection])
            self.progressed, self.uploading = _clock.now(), 0
            try:
                self._deliver(decode(line)["results"], connection, response)
            except (LookupError, TypeError, ValueError) as error:
                if from_handler(error):
                    raise
                raise NetworkError(f"{line[:100]!r} has no valid results") from error

    def _note_stall(self, target: Target, connection: Connection, error: Stalled) -> None:
        """Let the calls try elsewhere. Raise the error unless a late answer is worth a wait."""
        if self.overdue or not self.waiting:
            raise error
        self.overdue = True
        cause = NetworkError(f"no response in {_clock.now() - self.progressed:.1f} s")
        self._fail(target, cause, broken=self.uploading > 0)
        self.mark_stuck()
        self._release_calls(Step.RETRY)
        self.on_change(self)
        if not self._late_answers:
            raise error
        connection.stall *= self._late_answers

    def _deliver(self, results: list[Json], connection: Connection, response: Response) -> None:
        if results and self.latency is None:
            self.latency = self.progressed - self.began
        succeeded = False
        for result in results:
            if (part := self.waiting.get(key := self._sent[result["index"]])) is None:
                continue
            answer: Json | Error | None = result.get(part.path)
            step = Step.ANSWERED
            if isinstance(answer, dict):
                answer["cluster"] = self._cluster or self._learn_cluster(connection, response)
                succeeded = True
            elif result.get("oversized"):
                answer, step = None, Step.UNFIT
            elif (answer := from_json(result["error"])).code in TRANSIENT:
                self._note_transient(part, answer, self._open[connection])
                answer, step = None, Step.RETRY
            else:
                part.in_doubt.discard(self)
                self._open[connection].note_answer()
                cluster = self._learn_cluster(connection, response)
                if isinstance(answer, Conflict):
                    answer._cluster = cluster
            del self.waiting[key], part.batches[self]
            if answer is not None and part.answer is None:
                part.answer = answer
            if answer is not None or not self.released:
                part.wake(step)
        if succeeded:
            self._open[connection].note_answer()
            self._route.note_success(response)
        self.on_change(self)

    def _learn_cluster(self, connection: Connection, response: Response) -> str:
        if self._cluster is None:
            self._cluster = self._note_cluster(connection, response)
        return self._cluster

    def _note_transient(self, part: Part, error: Error, target: Target) -> None:
        """Treat the error as a plain call does: it leaves a doubt, and another node is next."""
        part.last_failure, throttled = (target, error), error.code == "OVERLOADED"
        if not self._failing:
            self._failing = True
            self._fail(target, error, broken=not throttled)
        # A new connection lets a load balancer choose another node.
        self._reusable = self._reusable and throttled


class Batcher(ABC):
    """Sends calls in batches. It serves one event loop, or one batch of the blocking client."""

    def __init__(self, route: Route, silent_timeouts: int = 1) -> None:
        self.route = route
        self.calls = 0  # in progress, that could share a batch
        self.order = WriteOrder(self.suspend, silent_timeouts)
        self.cancelled: dict[str, set[Repeat]] = {}  # the recent writes, by key

    def note_interrupted(self, key: str, repeat: Repeat, cause: BaseException) -> None:
        """Note a write whose call has ended without an Error. That ends a blocking batch too."""
        return None

    async def call(self, part: Part) -> Json:
        """Return the response with its "cluster"."""
        fits = 0 < len(part.body) <= _MAX_CALL_BYTES and "cursor" not in part.request
        self.calls += fits
        try:
            step = await self.submit(part) if fits else Step.UNFIT
            while (answer := part.take_answer()) is None:
                if step is Step.RETRY:
                    self._check_retry(part)
                if step is Step.UNFIT or self.has_spare_slot():
                    part.restart_wait()
                    return await self.send_plain(part, "call" if step is Step.UNFIT else None)
                step = await self.submit(part)
            return answer
        except Error as error:
            check_doubt(error, part.in_doubt)
            raise
        finally:
            self.calls -= fits
            while part.batches:
                next(iter(part.batches)).forget(part)

    def _check_retry(self, part: Part) -> None:
        part.failures += 1
        if self.route.closed.is_set:
            raise InvalidArgument("the client is closed")
        if part.deadline - _clock.now() < _MIN_SECONDS:
            source, cause = part.last_failure
            raise timed_out(part.timeout, part.in_doubt, source, cause) from cause

    @abstractmethod
    def has_spare_slot(self) -> bool:
        """Return whether a lone or failed call may be sent as a plain call, without a wait."""

    @abstractmethod
    def suspend(self) -> tuple[Awaitable[object], Callable[[], None]]:
        """Return what a call awaits, and the function that ends its wait."""

    @abstractmethod
    def submit(self, part: Part) -> Awaitable[Step]:
        """Give the call a new waiter, and send it in a batch. After a failure, pause first."""

    @abstractmethod
    async def send_plain(self, part: Part, lane: Lane | None) -> Json:
        """Send the call on its own: without a lane, in a spare slot. A late answer also counts."""

    async def stop(self) -> None:  # noqa: B027
        """Wait for the end of the background work that no call needs."""
