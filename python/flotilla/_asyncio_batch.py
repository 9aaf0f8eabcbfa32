"""Batches the concurrent calls of an event loop.

Calls that are stuck, for example at a lost range, must neither take all connections nor make other
calls wait for one. So they move to a pipeline of their own, where many share one connection.

On each event loop, at most these calls are in progress. A call waits only for others of its kind.

- First attempts in batches: 64 batches with 1,024 calls, or with 2,048 if half of them are stuck,
  and about 1 MiB that no node has received yet. A stuck batch gives its connection to a new one,
  and its calls are retried.
- Retries of calls that were stuck, or have failed four times: 16 batches with 512 calls.
- Lone calls, and retries on their own: 33. Further ones go in batches.
- Keep-alives: 64.
- Calls of retrying transactions: 64.
- All other calls: 128.

A batch takes one connection. Any other call takes one, or up to four while nodes are silent. A
watch takes one, and so does each lock that has waiters.
"""

import asyncio
import functools
import threading
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any, TypeVar

from . import _clock
from ._batch import BatchAttempt, Batcher, Part, Queue, Step
from ._call import Route, pause_after
from ._runtime import Lane, log
from ._types import Json
from ._write_order import Repeat

T = TypeVar("T")


@dataclass(frozen=True)
class _Limits:
    batches: int
    active_calls: int  # in batches that are not stuck
    calls: int
    uploading: int  # bytes; with more, all batches would time out together on a slow link
    evicts: bool  # a stuck batch gives up its connection before it is overdue


# Together these are about the 3,072 calls that a small node accepts in batches.
_FIRST = _Limits(batches=64, active_calls=1024, calls=2048, uploading=1 << 20, evicts=True)
_RETRIES = _Limits(batches=16, active_calls=512, calls=512, uploading=1 << 18, evicts=False)
# How many lone or failed calls may be plain calls. Further ones go in batches.
_SPARE_SLOTS = 32
# A batch is stuck after a silence of this many usual latencies, and at least this many seconds.
_STUCK_LATENCIES = 4
_STUCK_SECONDS = 0.1
# A call that fails promptly is retried this often before it counts as stuck.
_QUICK_RETRIES = 3
# An overdue batch stays open for about as long as an overdue attempt of a plain call.
_LATE_ANSWERS = 4
# How long a cancelled write is remembered. Only a stuck node or proxy delays a request for longer.
_CANCELLED_SECONDS = 3.0


def per_loop(route: Route) -> Callable[[], Batcher]:
    """Return a function that returns the batcher of the running loop."""
    thread = threading.local()

    def current() -> Batcher:
        loop = asyncio.get_running_loop()
        batcher: AsyncioBatcher | None = getattr(thread, "batcher", None)
        if batcher is None or batcher.loop is not loop:
            batcher = thread.batcher = AsyncioBatcher(route, loop)
        return batcher

    return current


class _Tasks:
    """The tasks that work for calls. A task without a call is cancelled."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._cancelled: set[asyncio.Task[Any]] = set()

    def start(self, work: Coroutine[Any, Any, T]) -> "asyncio.Task[T]":
        return self._loop.create_task(work, name="flotilla batch")

    def cancel(self, task: "asyncio.Task[Any]") -> None:
        if task.cancel():
            self._cancelled.add(task)
            task.add_done_callback(self._cancelled.discard)

    async def wait_for_cancelled(self) -> None:
        if self._cancelled:
            await asyncio.wait(self._cancelled)


class _Spare:
    """Counts the plain calls that could also go in a batch."""

    taken = 0

    def available(self) -> bool:
        return self.taken < _SPARE_SLOTS


class _Pipeline:
    """A queue of calls, and the open batches that were taken from it."""

    def __init__(
        self,
        route: Route,
        loop: asyncio.AbstractEventLoop,
        limits: _Limits,
        tasks: _Tasks,
        spare: _Spare,
    ) -> None:
        self._route, self._loop, self._limits = route, loop, limits
        self._tasks, self._spare = tasks, spare
        self._queue = Queue(route)
        self._open: dict[BatchAttempt, asyncio.Task[None]] = {}  # oldest first
        self._flush_due = False
        self._poll: asyncio.TimerHandle | None = None
        self._latency = 0.0  # of the last batch to get a result

    def add(self, part: Part) -> None:
        self._queue.add(part)
        if not self._flush_due:
            self._flush_soon()

    def stop(self) -> None:
        """Fail the queued calls of a closed client. Those that were sent may still be answered."""
        self._flush()
        for batch in [batch for batch in self._open if not batch.waiting]:
            self._close(batch)

    def _flush_soon(self) -> None:
        if self._queue and not self._flush_due:
            self._flush_due = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_due = False
        if self._poll:
            self._poll.cancel()
            self._poll = None
        while self._queue:
            if not self._route.closed.is_set and not self._make_room():
                self._poll = self._loop.call_later(_STUCK_SECONDS / 4, self._flush_soon)
                return
            parts = self._queue.take()
            if len(parts) == 1 and self._spare.available():
                parts[0].wake(Step.LONE)
            elif parts:
                batch = BatchAttempt(self._route, parts, late_answers=_LATE_ANSWERS)
                batch.on_change = self._note_change
                task = self._open[batch] = self._tasks.start(batch.send())
                task.add_done_callback(functools.partial(self._note_end, batch))

    def _make_room(self) -> bool:
        """Return whether another batch may be sent, after closing slow ones if necessary."""
        limits = self._limits
        stuck = _clock.now() - max(_STUCK_SECONDS, _STUCK_LATENCIES * self._latency)
        while True:
            calls = active = uploading = 0
            for batch in self._open:
                uploading += 0 if batch.overdue else batch.uploading
                calls += len(batch.waiting)
                if batch.progressed >= stuck and not batch.overdue:
                    active += len(batch.waiting)
            if active >= limits.active_calls or uploading >= limits.uploading:
                return False
            full = len(self._open) >= limits.batches
            if calls < limits.calls and not full:
                return True
            slow = next((batch for batch in self._open if batch.overdue), None)
            if slow is None and full and limits.evicts:
                slow = next((batch for batch in self._open if batch.progressed < stuck), None)
            if slow is None:
                return False
            self._close(slow)

    def _close(self, batch: BatchAttempt) -> None:
        self._tasks.cancel(self._open.pop(batch))
        batch.mark_stuck()
        batch.end(Step.RETRY)

    def _note_change(self, batch: BatchAttempt) -> None:
        if batch.latency is not None and not batch.overdue:
            self._latency = batch.latency
        # After its last result, a batch reads the end of the response to keep its connection.
        task = self._open.get(batch)
        if task and not batch.waiting and task is not asyncio.current_task(self._loop):
            self._close(batch)
        self._flush_soon()

    def _note_end(self, batch: BatchAttempt, task: "asyncio.Task[None]") -> None:
        self._open.pop(batch, None)
        if not task.cancelled() and (error := task.exception()):
            log.warning("a batch has failed, so its calls are sent separately: %r", error)
            batch.end(Step.UNFIT)
        batch.end(Step.RETRY)
        self._flush_soon()


class AsyncioBatcher(Batcher):
    """Sends the calls of one turn of the loop at its end."""

    def __init__(self, route: Route, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(route)
        self.loop, self._tasks, self._spare = loop, _Tasks(loop), _Spare()
        self._first = _Pipeline(route, loop, _FIRST, self._tasks, self._spare)
        self._retries = _Pipeline(route, loop, _RETRIES, self._tasks, self._spare)

    def has_spare_slot(self) -> bool:
        return self._spare.available()

    def note_interrupted(self, key: str, repeat: Repeat, cause: BaseException) -> None:
        def forget() -> None:
            repeats.discard(repeat)
            if not repeats and self.cancelled.get(key) is repeats:
                del self.cancelled[key]

        if isinstance(cause, asyncio.CancelledError):
            (repeats := self.cancelled.setdefault(key, set())).add(repeat)
            self.loop.call_later(_CANCELLED_SECONDS, forget)

    def suspend(self) -> tuple[Awaitable[object], Callable[[], None]]:
        woken = self.loop.create_future()
        return woken, lambda: None if woken.done() else woken.set_result(None)

    def submit(self, part: Part) -> Awaitable[Step]:
        woken: asyncio.Future[Step] = self.loop.create_future()
        part.waiter = woken
        if part.failures:
            return self._retry(part, woken)
        self._first.add(part)
        return woken

    async def _retry(self, part: Part, woken: "asyncio.Future[Step]") -> Step:
        stuck = part.stuck or part.failures > _QUICK_RETRIES
        pipeline = self._retries if stuck else self._first
        pause = self.loop.call_later(pause_after(part.failures), pipeline.add, part)
        expiry = self.loop.call_later(part.deadline - _clock.now(), part.expire)
        try:
            return await woken
        finally:
            pause.cancel()
            expiry.cancel()

    async def send_plain(self, part: Part, lane: Lane | None) -> Json:
        self._spare.taken += lane is None
        try:
            if part.batches:
                return await self._race(part, lane)
            return await part.send_plain(self.route, lane)
        finally:
            self._spare.taken -= lane is None

    async def _race(self, part: Part, lane: Lane | None) -> Json:
        """Return the first answer, from the plain call or from an overdue batch."""

        def note_end(task: "asyncio.Task[Json]") -> None:
            if not task.cancelled():
                task.exception()  # or asyncio logs an error that has lost the race
            part.wake(Step.ANSWERED)

        part.waiter = woken = self.loop.create_future()
        task = self._tasks.start(part.send_plain(self.route, lane))
        task.add_done_callback(note_end)
        try:
            await woken
        finally:
            self._tasks.cancel(task)
        if task.done() and not task.cancelled() and not task.exception():
            return task.result()
        if answer := part.take_answer():
            return answer
        # Other code may have cancelled the task, but nobody has cancelled this call.
        return await part.send_plain(self.route, lane) if task.cancelled() else task.result()

    async def stop(self) -> None:
        self._first.stop()
        self._retries.stop()
        await self._tasks.wait_for_cancelled()
