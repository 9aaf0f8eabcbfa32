"""Locks and elections."""

import base64
import contextlib
import math
import os
import time
from collections.abc import AsyncIterator
from typing import TypeVar

from ._errors import Conflict, Error, InvalidArgument, LockBusy, SessionEnded, Unavailable
from ._opening import Opening
from ._runtime import Flag, log
from ._session import AsyncSession
from ._snapshot import Snapshot
from ._transaction import AsyncTransaction, transact
from ._types import Data, Duration, Leader, Span, to_bytes, to_timeout
from ._wait_queue import WaitQueue

H = TypeVar("H", bound="Holder")

# How often a waiter looks at the queue, in case its watch is on a frozen node.
_RECHECK_SECONDS = 5.0
# How long a cancelled or interrupted caller waits until it has left the queue.
_LEAVE_SECONDS = 1.0
_RETRY_SECONDS = 0.2
# Keys with higher tickets may belong to an election with a longer name.
_END_OF_TERMS = 10**13


class Holder:
    """An entry in a wait queue. Callers get it once it is the first."""

    def __init__(self, queue: WaitQueue, session: AsyncSession, owns_session: bool) -> None:
        self._queue, self._runtime = queue, queue.transport.runtime
        self._session, self._owns_session = session, owns_session
        self._key = b""  # set once a commit may write it
        self._ticket = self._floor = 0
        self._joined = False
        self._released, self._left = Flag(), Flag()

    @classmethod
    async def _acquire(
        cls: type[H],
        queue: WaitQueue,
        value: bytes,
        timeout: Duration | None,
        ttl: Duration,
        session: AsyncSession | None,
    ) -> H:
        seconds = to_timeout(timeout)
        deadline = math.inf if seconds is None else time.monotonic() + seconds
        name = (
            f"{'lock' if queue.is_lock else 'election'} {queue.name[:40].decode(errors='replace')}"
        )
        holder = cls(
            queue, session or await AsyncSession._start(queue.transport, ttl, name), not session
        )
        try:
            await holder._join(value, deadline)
            await holder._await_turn(deadline)
        except GeneratorExit:
            raise
        except BaseException as error:
            holder._leave_in_background()
            wait = queue.transport.timeout if isinstance(error, LockBusy) else _LEAVE_SECONDS
            await holder._runtime.wait(wait, holder._left)
            raise
        return holder

    @property
    def alive(self) -> bool:
        """False once it was given up, or may have been lost. It is false in a forked child."""
        return self._session.alive and not self._released.is_set

    async def wait(self, timeout: Duration | None = None) -> bool:
        """Wait until it was given up or may have been lost, and return whether that is so."""
        flags = (self._session._ended, self._released)
        return not self.alive or await self._runtime.wait(to_timeout(timeout), *flags)

    async def check(self, tx: AsyncTransaction) -> None:
        """Make a transaction commit only while this is held. Otherwise raise SessionEnded."""
        if not tx._checked:
            raise InvalidArgument("check needs a transaction: a view or no_conflict checks nothing")
        if await tx.get(self._key) is None:
            if self.alive and self._queue.time_of(tx.snapshot) <= self._ticket:
                raise SessionEnded("the transaction is older than the lock: take the lock first")
            raise self._lost()

    async def __aenter__(self: H) -> H:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._release()

    def _lost(self) -> SessionEnded:
        return SessionEnded(
            f"{self._queue.name!r} is not held: it was given up, or its session has ended "
            "or belongs to the parent process"
        )

    def _busy(self) -> LockBusy:
        return LockBusy(f"{self._queue.name!r} is held by another process, thread or task")

    async def _join(self, value: bytes, deadline: float) -> None:
        queue = self._queue
        suffix = b"/%016x-%s" % (self._session.id, base64.b32encode(os.urandom(5)))

        async def take_ticket(tx: AsyncTransaction) -> None:
            self._key = b""  # the previous attempt has conflicted
            if not self._session.alive:
                raise self._lost()
            tickets = queue.parse(await tx.get(queue.key))
            lowest = await queue.lowest(tickets)
            if lowest is not None and time.monotonic() >= deadline:
                raise self._busy()
            self._ticket = tickets.last = max(tickets.last + 1, queue.time_of(tx.snapshot))
            self._floor = tickets.floor = self._ticket if lowest is None else lowest
            self._key = queue.key_of(self._ticket) + suffix
            tx.put(queue.key, tickets.encode())
            tx.put(self._key, value, session=self._session)

        while not self._joined:
            try:
                await transact(queue.keeper, take_ticket)
                self._joined = True
            except Error as error:
                if not error.maybe_applied:
                    self._key = b""
                if not isinstance(error, Conflict):  # which means that many others are joining
                    raise

    async def _await_turn(self, deadline: float) -> None:
        queue = self._queue
        span = Span(queue.key_of(self._floor), self._key + b"\0")
        while self._floor != self._ticket and self._session.alive:
            try:
                rows, version = await queue.waiters(span, 2, reverse=True)
                if not rows or rows[0].key != self._key:
                    raise self._lost()
                if len(rows) == 1:
                    break
                if (seconds := min(deadline - time.monotonic(), _RECHECK_SECONDS)) <= 0:
                    raise self._busy()
                predecessor = Span(rows[1].key, rows[1].key + b"\0")
                await queue.await_change(predecessor, version, seconds, self._session._ended)
            except Unavailable:  # the session decides how long an outage may last
                if time.monotonic() >= deadline:
                    raise
                await self._session.wait(_RETRY_SECONDS)
        if not self._session.alive:
            raise self._lost()

    async def _release(self) -> None:
        """Leave the queue. After a failure, that continues in the background."""
        if self._session._pid != os.getpid() or self._left.is_set:
            return
        self._released.set()
        try:
            await self._leave()
        except Error as error:  # the work under the lock is done, so this must not fail it
            log.warning("%r is still being released: %s", self._queue.name, error)
        finally:
            if not self._left.is_set:
                self._leave_in_background()

    def _leave_in_background(self) -> None:
        async def leave() -> None:
            while not self._left.is_set:
                with contextlib.suppress(Error):
                    await self._leave()
                if not self._left.is_set and await self._session.wait(_RETRY_SECONDS):
                    self._left.set()  # the key is deleted with the session

        with contextlib.suppress(RuntimeError):  # the interpreter is shutting down
            self._runtime.spawn(leave, "unlock")

    async def _leave(self) -> None:
        queue = self._queue

        async def remove(tx: AsyncTransaction) -> None:
            if not self._joined:
                # The commit may still be in flight. It has read the ticket key, so this stops it.
                tx.put(queue.key, queue.parse(await tx.get(queue.key)).encode())
            tx.delete(self._key, session=self._session)

        if self._owns_session:
            await self._session.close()
        elif self._key:
            with contextlib.suppress(SessionEnded):
                await transact(queue.keeper, remove)
        if self._key:
            with contextlib.suppress(Error):  # the lock's next user does it
                await queue.clean_up()
        self._left.set()


class AsyncLock(Holder):
    """A lock that this process holds; see Client.lock."""

    @property
    def token(self) -> int:
        """The fencing token, which is higher than that of every earlier holder."""
        return self._ticket

    async def release(self) -> None:
        """Release the lock. If the cluster is unavailable, that continues in the background."""
        await self._release()


class AsyncLeadership(Holder):
    """This process's term as the leader; see Election.campaign."""

    @property
    def term(self) -> int:
        """The fencing token, which is higher than that of every earlier leader."""
        return self._ticket

    async def resign(self) -> None:
        """End the term. If the cluster is unavailable, that continues in the background."""
        await self._release()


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
        session: AsyncSession | None = None,
    ) -> Opening[AsyncLeadership]:
        """Wait to become the leader, and publish a value. The options are those of Client.lock."""
        return Opening(
            AsyncLeadership._acquire(self._queue, to_bytes(value), timeout, ttl, session)
        )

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
    span = Span(queue.key_of(floor), queue.key_of(_END_OF_TERMS))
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
        while not self._queue.transport.closed.is_set:
            leader, span, version = await _find_leader(self._queue)
            if leader is not None and leader.term > self._term:
                self._term = leader.term
                return leader
            await self._queue.await_change(span, version, _RECHECK_SECONDS)
        raise StopAsyncIteration
