"""Locks and elections."""

import base64
import contextlib
import math
import os
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import TypeVar

from . import _clock
from ._attempt import Attempt
from ._errors import Conflict, Error, InvalidArgument, LockBusy, SessionEnded, Unavailable
from ._exit import finish, interrupted
from ._opening import Opening
from ._runtime import Flag, idle
from ._session import AsyncSession
from ._snapshot import Snapshot
from ._transaction import AsyncTransaction
from ._types import OMITTED, Data, Duration, Leader, Span, given, to_bytes, to_timeout
from ._wait_queue import END_OF_TERMS, Waiter, WaitQueue

H = TypeVar("H", bound="Holder")

# How often an observer looks at the queue, in case its watch is on a frozen node.
_RECHECK_SECONDS = 5.0
_MAX_VERIFY_SECONDS = 3.0
_RETRY_SECONDS = 0.2


class _Entry:
    """An entry in a wait queue, from one acquisition to its release."""

    def __init__(self, queue: WaitQueue, session: AsyncSession, owns_session: bool) -> None:
        self._queue, self._runtime = queue, queue.transport.runtime
        self._session, self._owns_session = session, owns_session
        self._waiter = Waiter(queue)
        self._joined = self._left = False
        self._clean = False  # it has left no key for WaitQueue.clean_up
        self._shared_keys = 0  # its session's keys that the next waiter may overwrite
        self._released = Flag()

    @property
    def ticket(self) -> int:
        return self._waiter.ticket

    @property
    def alive(self) -> bool:
        return self._session.alive and not self._released.is_set and not self._waiter.lost.is_set

    async def acquire(self, value: bytes, deadline: float) -> None:
        try:
            await self._join(value, deadline)
            self._shared_keys = int(self._waiter.attached)
            if self._waiter.attached and not await self._waiter.confirm_attachment():
                raise self._lost()
            with self._queue.waiting(self.ticket):
                await self._await_turn(deadline)
            self._session._holders.add(self._waiter)
        except GeneratorExit:
            raise
        except BaseException:
            await self._exit()
            raise

    async def wait(self, timeout: float | None) -> bool:
        if self.alive:
            ended = self._session._ended, self._released, self._waiter.lost
            return await self._runtime.wait(timeout, *ended)
        await idle(self._runtime)
        return True

    async def check(self, tx: AsyncTransaction) -> None:
        if not tx._checked:
            raise InvalidArgument("check needs a transaction: a view or no_conflict checks nothing")
        queue, waiter, attempt = self._queue, self._waiter, tx._attempt
        # Every new waiter rewrites the ticket key, so the fence takes its place in the read set.
        rows = await attempt.get_rows([waiter.key, queue.key], checked=False)
        with attempt.lock:
            attempt.check_open()
            attempt.spans += (Span(key, key + b"\0") for key in (waiter.key, queue.fence))
        if waiter.lost.is_set or not waiter.is_queued(attempt.cluster, *rows):
            if self.alive and queue.exact_time_of(tx.snapshot) <= self.ticket:
                raise SessionEnded("the transaction is older than the lock: take the lock first")
            raise self._lost()

    def _lost(self) -> SessionEnded:
        return SessionEnded(
            f"{self._queue.name!r} is not held: it was given up, its session has ended or belongs "
            "to the parent process, or its keys were deleted or overwritten. Another holder may "
            "have run: acquire it again, and guard writes with check"
        )

    def _busy(self) -> LockBusy:
        return LockBusy(f"{self._queue.name!r} is held by another process, thread or task")

    async def _join(self, value: bytes, deadline: float) -> None:
        queue, waiter = self._queue, self._waiter
        suffix = b"/%016x-%s" % (self._session.id, base64.b32encode(os.urandom(5)))

        async def take_ticket(tx: AsyncTransaction) -> Attempt:
            waiter.key = b""  # the previous attempt has conflicted
            if not self._session.alive:
                raise self._lost()
            tickets, empty = await queue.read_tickets(tx)
            lowest = None if empty else await queue.lowest(tickets)
            if lowest is not None and _clock.now() >= deadline:
                raise self._busy()
            waiter.temporary = tickets.temporary
            disposable = tickets.temporary and queue.time_of(tx.snapshot) > tickets.last
            waiter.attached = self._owns_session and lowest is None and disposable
            waiter.ticket = tickets.last = await queue.next_ticket(tickets, tx.snapshot, empty)
            waiter.floor = tickets.floor = waiter.ticket if lowest is None else lowest
            waiter.key = queue.key_of(waiter.ticket) + suffix
            if lowest is None:
                tx.delete(queue.fence)
            if waiter.attached:  # so that the end of the session leaves no key
                tx.put(queue.key, tickets.encode(), session=self._session)
            else:
                tx.put(queue.key, tickets.encode())
            tx.put(waiter.key, value, session=self._session)
            return tx._attempt

        while not self._joined:
            try:
                attempt = await queue.transact(take_ticket, admit_by=deadline)
                waiter.written, self._joined = (attempt.cluster, attempt.committed), True
                if not self._owns_session:
                    self._session._waiters.add(waiter)
            except Error as error:
                if not error.maybe_applied:
                    waiter.key = b""
                if not isinstance(error, Conflict):  # which means that many others are joining
                    raise

    async def _await_turn(self, deadline: float) -> None:
        queue = self._queue
        ttl = self._session._ttl
        recheck = min(ttl / 7, _MAX_VERIFY_SECONDS)  # with a failover, within a keep-alive interval
        while self._waiter.floor != self.ticket and self._session.alive:
            try:
                queued, key, version = await self._waiter.position(ttl)
                if not queued:
                    raise self._lost()
                if key is None:
                    break
                if (seconds := min(deadline - _clock.now(), recheck)) <= 0:
                    raise self._busy()
                if ahead := queue.ahead_of(self.ticket):
                    # A watch takes a connection, so only the client's first waiter has one.
                    await self._runtime.wait(seconds, ahead, self._session._ended)
                else:
                    predecessor = Span(key, key + b"\0")
                    await queue.await_change(predecessor, version, seconds, self._session._ended)
            except Unavailable:  # the session decides how long an outage may last
                if _clock.now() >= deadline:
                    raise
                await self._session.wait(_RETRY_SECONDS)
        if not self._session.alive:
            raise self._lost()

    @property
    def inherited(self) -> bool:
        return self._session._pid != os.getpid()

    async def release(self) -> bool:
        """Leave the queue. Return false if it was lost before its first release."""
        if self.inherited or self._left:
            return True
        first, existed = not self._released.is_set, self._session._has_keys()
        await self._exit()
        return not first or (existed and not self._waiter.lost.is_set)

    async def _exit(self) -> None:
        self._session._holders.discard(self._waiter)
        self._released.set()
        if self._owns_session:
            self._session._stop()  # from here on, the TTL covers an interruption
        what = f"the release of a lock or leadership of session {self._session.id:016x}"
        await finish(self._queue.transport, self._leave, what, self._clean_up)

    async def _clean_up(self) -> None:
        key = self._waiter.key
        if key and (self._queue.is_lock or self._owns_session) and not self._clean:
            await self._queue.clean_up(key, self._waiter.lost)

    async def _leave(self) -> None:
        queue, waiter, key = self._queue, self._waiter, self._waiter.key

        async def remove(tx: AsyncTransaction) -> None:
            if not self._joined and await tx.get(key) is None:
                # The commit may still be in flight. It has read the ticket key, so this stops it.
                # A full prefix refuses this write, but it must not keep a waiter that has joined.
                tx.put(queue.key, queue.parse(await tx.get(queue.key)).encode())
            tx.delete(key, session=self._session)

        removed = False
        if self._owns_session:
            await self._session._delete()
            overwritten = self._session._overwritten
            # After a planned switch, all keys have new versions.
            switched = queue.transport.clusters.differs(waiter.written[0])
            if self._session._missing or ((overwritten or 0) > self._shared_keys and not switched):
                waiter.lost.set()
            only_attached = waiter.attached or not waiter.temporary
            self._clean = self._joined and only_attached and overwritten == 0
        elif self._joined:
            removed, self._clean = await waiter.remove(self._session.id)
        while key and not self._owns_session and not removed:
            try:
                with contextlib.suppress(SessionEnded):
                    await queue.transact(remove)
                break
            except Error:
                if await self._session.wait(_RETRY_SECONDS):
                    raise  # the key is deleted with the session
        self._session._waiters.discard(self._waiter)
        self._left = True


@dataclass
class _Block:
    """A with block that is running."""

    caller: object
    ended: Flag = field(default_factory=Flag)
    deprived: bool = False  # another thread or task has released its lock


class Holder:
    """A lock or leadership. Each with block has an entry of its own in the wait queue."""

    _entry: _Entry  # that of the running block, or else the last

    def __init__(
        self,
        queue: WaitQueue,
        value: bytes,
        timeout: Duration | None,
        ttl: Duration,
        session: AsyncSession,
    ) -> None:
        self._queue, self._runtime = queue, queue.transport.runtime
        self._value, self._timeout, self._ttl = value, timeout, ttl
        self._session = session if given("session", session) else None
        # Both are by process. Their pop and setdefault are atomic, so threads need no mutex.
        self._unused: dict[int, _Entry] = {}  # what the first block takes over
        self._blocks: dict[int, _Block] = {}

    @property
    def alive(self) -> bool:
        """False once it was given up, or may have been lost. It is false in a forked child."""
        return self._entry.alive

    async def wait(self, timeout: Duration | None = None) -> bool:
        """Wait until it was given up or may have been lost, and return whether that is so."""
        return await self._entry.wait(to_timeout(timeout))

    async def check(self, tx: AsyncTransaction) -> None:
        """Make a transaction commit only while this is held. Otherwise raise SessionEnded."""
        await self._entry.check(tx)

    async def __aenter__(self: H) -> H:
        pid, block, deadline = os.getpid(), _Block(self._runtime.caller()), self._deadline()
        if within := [p for p, b in self._blocks.copy().items() if b.caller == block.caller]:
            if pid in within:
                # A pool thread's next job looks the same as a nested block, which would deadlock.
                raise InvalidArgument(
                    "a lock or leadership is not reentrant, and this thread or task has entered "
                    "it: leave it first, or in a thread pool, call lock or campaign in each job"
                )
            raise InvalidArgument(
                "this process was forked inside a with block of a lock or leadership, which "
                "stays with the parent: call lock or campaign again to acquire it"
            )
        entry = self._unused.pop(pid, None)
        try:
            if entry is None or not entry.alive:
                if entry is not None:
                    await entry.release()
                entry = await self._acquire(deadline)
            # A block that has lost the lock must not pass check with this entry, or release it.
            while (running := self._blocks.setdefault(pid, block)) is not block:
                seconds = to_timeout(deadline - _clock.now())
                lost = entry._session._ended, entry._waiter.lost
                if not await self._runtime.wait(seconds, running.ended, *lost):
                    raise entry._busy()
                if not entry.alive:
                    raise entry._lost()
            self._entry = entry
            return self
        except GeneratorExit:
            raise
        except BaseException:
            if self._blocks.get(pid) is block:
                self._end_block()
            if entry is not None:
                await entry.release()
            raise

    async def __aexit__(self, kind: object = None, *_: object) -> None:
        entry, block = self._entry, self._blocks.get(os.getpid())
        try:
            self._end_block()
        finally:
            held = await entry.release()
        # An exception of the block already says that its work is not done.
        if kind is None and (not held or entry.inherited or (block and block.deprived)):
            raise entry._lost()

    async def _give_up(self) -> None:
        entry, block = self._entry, self._blocks.get(os.getpid())
        # This cannot be refused, because another thread may make a leader resign on purpose.
        if block is not None and block.caller != self._runtime.caller():
            block.deprived = block.deprived or not entry._released.is_set
        if not await entry.release() and not interrupted():
            raise entry._lost()

    def _end_block(self) -> None:
        # In a forked child, this also ends the block that it has inherited.
        for pid in self._blocks.copy():
            if block := self._blocks.pop(pid, None):
                block.ended.set()

    def _deadline(self) -> float:
        seconds = to_timeout(self._timeout)
        return math.inf if seconds is None else _clock.now() + seconds

    async def _open(self: H) -> H:
        self._entry = self._unused[os.getpid()] = await self._acquire(self._deadline())
        return self

    async def _acquire(self, deadline: float) -> _Entry:
        queue = self._queue
        kind = "lock" if queue.is_lock else "election"
        name = f"{kind} {queue.name[:40].decode(errors='replace')}"
        session = self._session or await AsyncSession._start(queue.transport, self._ttl, name)
        entry = _Entry(queue, session, owns_session=not self._session)
        await entry.acquire(self._value, deadline)
        return entry


class Acquiring(Opening[H]):
    """Like its holder, it can be entered repeatedly, and by several tasks."""

    def __init__(self, holder: H) -> None:
        super().__init__(holder._open())
        self._resource = holder

    async def __aenter__(self) -> H:
        self.close()
        return await self._resource.__aenter__()


class AsyncLock(Holder):
    """A lock that this process holds; see Client.lock."""

    @property
    def token(self) -> int:
        """The fencing token, which is higher than that of every earlier holder."""
        return self._entry.ticket

    async def release(self) -> None:
        """Release the lock, and raise SessionEnded if it was lost before.

        If the cluster is unavailable, the release continues in the background.
        """
        await self._give_up()


class AsyncLeadership(Holder):
    """This process's term as the leader; see Election.campaign."""

    @property
    def term(self) -> int:
        """The fencing token, which is higher than that of every earlier leader."""
        return self._entry.ticket

    async def resign(self) -> None:
        """End the term, like Lock.release."""
        await self._give_up()


class AsyncElection:
    """Elects one leader among processes, in the order of their arrival; see Client.election."""

    def __init__(self, queue: WaitQueue) -> None:
        self._queue = queue

    def campaign(
        self,
        value: Data = b"",
        *,
        timeout: Duration | None = None,
        ttl: Duration = 10.0,
        session: AsyncSession = OMITTED,
    ) -> Opening[AsyncLeadership]:
        """Wait to become the leader, and publish a value. The options are those of Client.lock."""
        return Acquiring(AsyncLeadership(self._queue, to_bytes(value), timeout, ttl, session))

    async def leader(self) -> Leader | None:
        """Return the current leader, or None."""
        return (await _find_leader(self._queue))[0]

    def observe(self) -> AsyncIterator[Leader]:
        """Iterate over the current leader and each new one. Very short terms may be skipped."""
        return _Observer(self._queue)


async def _find_leader(queue: WaitQueue) -> tuple[Leader | None, Span, int]:
    """Return the leader, and a span that changes after a version if the leader does."""
    row = (await Snapshot(queue.keeper).rows([queue.key])).get(queue.key)
    floor = queue.parse(row.value if row else None).floor
    span = Span(queue.key_of(floor), queue.key_of(END_OF_TERMS))
    rows, version = await queue.waiters(span, 1)
    if not rows:
        return None, span, version
    key = rows[0].key
    return Leader(queue.ticket_of(key), rows[0].value), Span(key, key + b"\0"), version


class _Observer:
    def __init__(self, queue: WaitQueue) -> None:
        self._queue = queue
        self._term = 0

    def __aiter__(self) -> "_Observer":
        return self

    async def __anext__(self) -> Leader:
        transport = self._queue.transport
        try:
            while True:
                leader, span, version = await _find_leader(self._queue)
                # The term falls if the cluster that takes over has lost the last election.
                if leader is not None and leader.term != self._term:
                    self._term = leader.term
                    return leader
                await self._queue.await_change(span, version, _RECHECK_SECONDS)
        except Error:
            if transport.closed.is_set:
                raise StopAsyncIteration from None
            raise
