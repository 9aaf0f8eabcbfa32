"""The ticket lock on which locks and elections are built.

Its keys and rules are those of the Go package client/recipes, whose wait_queue.go, cleanup.go and
loss.go have the safety arguments:

    NAME/line                                      the last ticket, and a floor for all waiters
    NAME/line/0000000000000000042/SESSION-ATTEMPT  a waiter, with its ticket

Nodes mark these keys. They refuse other writes to them, and show them only to reads of single keys
and to spans from NAME/line or later to a ticket. Older clients can still change them.
"""

import contextlib
import math
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TypeVar

from ._clusters import differ
from ._errors import ConditionFailed, Error, InvalidArgument, SessionEnded, VersionTooOld
from ._runtime import Flag, log
from ._scan import Query, Scan
from ._snapshot import Keeper, Snapshot
from ._transaction import AsyncTransaction, Function, transact
from ._types import Json, Row, Span, encode, row_of
from ._watch import Feed

T = TypeVar("T")

# The bits of a version that follow its milliseconds.
_LOGICAL_BITS = 18
_TEMPORARY = b" temporary"
# Keys with higher tickets may belong to an election with a longer name.
END_OF_TERMS = 10**13
# Tickets are times, so they tell the kinds apart. Lower ones are counters, which fit both.
_FIRST_TERM = 10**11
_MAX_OVERDUE_SECONDS = 1.5

# A client's waiters by process, name and ticket. Each sets its flag when it stops waiting.
Waiting = dict[tuple[int, bytes, int], Flag]


@dataclass
class Tickets:
    """The value of the ticket key."""

    last: int
    floor: int
    temporary: bool  # the key may be deleted once the queue is empty

    def encode(self) -> bytes:
        return b"%d %d%s" % (self.last, self.floor, _TEMPORARY if self.temporary else b"")


def _foreign(key: bytes) -> InvalidArgument:
    return InvalidArgument(
        f"{key!r} was not written by a lock or election: delete it, or use another name"
    )


def _verifying(keeper: Keeper, ttl: float) -> Snapshot:
    """Return a snapshot for a waiter's keys, whose read fails over within a keep-alive interval."""
    snapshot = Snapshot(keeper)
    snapshot.overdue = keeper.transport.overdue_for(ttl, _MAX_OVERDUE_SECONDS)
    return snapshot


class WaitQueue:
    def __init__(self, keeper: Keeper, waiting: Waiting, name: bytes, is_lock: bool) -> None:
        if not name:
            raise InvalidArgument("the name is empty: give each lock and election its own")
        self.keeper, self.transport = keeper, keeper.transport
        self.name, self.key = name, name + b"/line"
        self.is_lock = is_lock
        self._waiting = waiting
        # It never exists. A new holder deletes it, which conflicts with the checks of the last.
        self.fence = self.key_of(0)

    async def transact(self, function: Function[T], admit_by: float = math.inf) -> T:
        """Run a transaction that may write the keys of locks and elections."""

        async def call(tx: AsyncTransaction) -> T:
            tx._attempt.of_lock = True
            return await function(tx)

        return await transact(self.keeper, call, admit_by)

    def key_of(self, ticket: int) -> bytes:
        """Return the lowest key that a waiter with this ticket can have."""
        return b"%s/%019d" % (self.key, ticket)

    def ticket_of(self, key: bytes) -> int:
        if not (match := re.match(rb"/(\d{19})(/|$)", key[len(self.key) :])):
            raise _foreign(key)
        return int(match[1])

    def time_of(self, version: int) -> int:
        """Return a version as a ticket. Locks count microseconds, and elections milliseconds."""
        return (version >> _LOGICAL_BITS) * (1000 if self.is_lock else 1)

    def exact_time_of(self, version: int) -> int:
        """Like time_of, but orders the tickets of a lock within a millisecond."""
        logical = min(version % (1 << _LOGICAL_BITS), 999) if self.is_lock else 0
        return self.time_of(version) + logical

    def parse(self, value: bytes | None) -> Tickets:
        if value is None:
            return Tickets(0, 1, self.is_lock)
        if not (match := re.match(rb"(\d{1,19}) (\d{1,19})", value)):
            raise _foreign(self.key)
        last = int(match[1])
        if last >= _FIRST_TERM and (last >= END_OF_TERMS) != self.is_lock:
            kinds = "an election, not a lock" if self.is_lock else "a lock, not an election"
            raise InvalidArgument(f"{self.name!r} is {kinds}: use another name")
        return Tickets(last, int(match[2]), value.endswith(_TEMPORARY))

    async def waiters(self, span: Span, limit: int, reverse: bool = False) -> tuple[list[Row], int]:
        """Return the current waiters in a span, and the version of that snapshot."""
        snapshot = Snapshot(self.keeper)
        rows = [row async for row in Scan(snapshot, Query(span, limit, reverse))]
        for row in rows:
            self.ticket_of(row.key)
        return rows, snapshot.version

    async def read_tickets(self, tx: AsyncTransaction) -> tuple[Tickets, bool]:
        """Read the ticket key in a transaction, and return whether no waiter follows it.

        An election's ticket key outlives its waiters, so one request reads both. A lock may have
        too many deleted waiters for that, but a free one has no ticket key.
        """
        if self.is_lock:
            return self.parse(await tx.get(self.key)), False
        attempt, span = tx._attempt, Span(self.key, self.key_of(END_OF_TERMS))
        rows = [row async for row in Scan(attempt, Query(span, 2))]
        row = attempt.keys[self.key] = rows.pop(0) if rows and rows[0].key == self.key else None
        tickets = self.parse(row.value if row else None)
        return tickets, not rows

    async def lowest(self, tickets: Tickets) -> int | None:
        """Return the first waiter's ticket.

        A transaction that has read the ticket key can rely on the absence of waiters: none ever
        returns, and a new one rewrites that key.
        """
        if tickets.last < tickets.floor:
            return None
        rows, _ = await self.waiters(
            Span(self.key_of(tickets.floor), self.key_of(tickets.last + 1)), 1
        )
        return self.ticket_of(rows[0].key) if rows else None

    async def next_ticket(self, tickets: Tickets, version: int, empty: bool) -> int:
        """Return a ticket above all that were issued, even if the ticket key has lost them."""
        ticket = max(tickets.last + 1, self.exact_time_of(version))
        if tickets.last or self.is_lock or empty:
            return ticket
        span = Span(self.key_of(ticket), self.key_of(END_OF_TERMS))
        rows, _ = await self.waiters(span, 1, reverse=True)
        return self.ticket_of(rows[0].key) + 1 if rows else ticket

    async def await_change(
        self, span: Span, after: int, timeout: float | None, *stop: Flag
    ) -> None:
        with contextlib.suppress(VersionTooOld):  # the caller looks again
            feed = await Feed.start(self.transport, span, after)
            with contextlib.closing(feed):
                await feed.next(timeout, *stop)

    @contextlib.contextmanager
    def waiting(self, ticket: int) -> Iterator[None]:
        """Make a waiter known to the client's other waiters."""
        key, done = (os.getpid(), self.name, ticket), Flag()
        try:
            self._waiting[key] = done
            yield
        finally:
            self._waiting.pop(key, None)
            done.set()

    def ahead_of(self, ticket: int) -> Flag | None:
        """Return the flag of the client's nearest waiter with a lower ticket."""
        waiting, queue = self._waiting.copy(), (os.getpid(), self.name)
        ahead = [key for key in waiting if key[:2] == queue and key[2] < ticket]
        return waiting[max(ahead)] if ahead else None

    async def clean_up(self, key: bytes, overwritten: Flag) -> None:
        """Delete a waiter's key if it has outlived its session, and a free lock's ticket key."""

        async def delete(tx: AsyncTransaction) -> bool:
            value, own = await tx.get_many([self.key, key])
            if own is not None:
                overwritten.set()
                tx.delete(key)
            if own is not None or not self.is_lock:
                return not self.is_lock
            tickets = self.parse(value)
            if value is None or not tickets.temporary or await self.lowest(tickets) is not None:
                return True
            if self.time_of(tx.snapshot) <= tickets.last:
                return False  # the next ticket could be lower
            tx.delete(self.key)
            return True

        for pause in (0.001, 0.002, 0.004, 0.008):
            if await self.transact(delete):
                return
            await self.transport.runtime.wait(pause)

    async def destroy(self) -> None:
        """Delete all its keys, whoever holds it. This is only for the start of a test."""
        await self.transact(lambda tx: tx.delete_range(start=self.key, end=self.key_of(10**19 - 1)))


@dataclass(eq=False)
class Waiter:
    """A waiter or holder. An older client may change its keys, so it keeps reading them."""

    queue: WaitQueue
    key: bytes = b""  # set once a commit may write it
    ticket: int = 0
    floor: int = 0
    temporary: bool = False  # the ticket key must be deleted once the queue is empty
    attached: bool = False  # the ticket key was attached to the session
    written: tuple[str, int] = ("", 0)  # a cluster, and the key's version in it
    lost: Flag = field(default_factory=Flag)

    def _is_unchanged(self, own: Row, cluster: str) -> bool:
        """Return whether the key is as it was written. An overwrite detaches it."""
        written = self.written
        if own.version and differ(written[0], cluster):  # 0 is a transaction's own write
            # After a planned switch, the session and its keys continue under new versions.
            written = self.written = cluster, own.version
        return own.version == written[1]

    def is_queued(self, cluster: str, own: Row | None, ticket_key: Row | None) -> bool:
        """Return whether newcomers see this waiter. A floor falls only if the key was reset."""
        if own is None or ticket_key is None or not self._is_unchanged(own, cluster):
            return False
        try:
            tickets = self.queue.parse(ticket_key.value)
        except InvalidArgument:
            return False
        return self.floor <= tickets.floor <= self.ticket <= tickets.last

    async def confirm_attachment(self) -> bool:
        """Detach the ticket key unless the cluster's time has passed this ticket.

        The next ticket could otherwise be lower. Return whether the waiter is queued.
        """
        queue = self.queue

        async def confirm(tx: AsyncTransaction) -> bool:
            own, row = await tx._attempt.get_rows([self.key, queue.key], checked=True)
            if row and row.version == self.written[1] and queue.time_of(tx.snapshot) <= self.ticket:
                tx.put(queue.key, row.value)
                self.attached = False
            return self.is_queued(tx._attempt.cluster, own, row)

        if queue.time_of(self.written[1]) > self.ticket:
            return True
        await queue.transport.runtime.wait(0.001)
        return await queue.transact(confirm)

    async def remove(self, session: int) -> tuple[bool, bool]:
        """Delete its key if that is unchanged, and the ticket key if nobody has joined since.

        Return whether each was deleted. The answer also reveals a loss that nothing has noticed.
        """
        queue, (cluster, version) = self.queue, self.written
        writes: list[Json] = [{"key": encode(self.key), "delete": True, "session": str(session)}]
        if self.temporary and self.floor == self.ticket and queue.time_of(version) > self.ticket:
            writes.append({"key": encode(queue.key), "delete": True})
        while writes:
            conditions = [{"key": write["key"], "version": str(version)} for write in writes]
            request = {"conditions": conditions, "writes": writes, "cluster": cluster}
            try:
                await queue.transport.commit({**request, "of_lock": True})
                return True, len(writes) > 1
            except (ConditionFailed, SessionEnded):
                writes = writes[:-1]
            except Error:  # the key may be gone now, so no further failure would prove a loss
                return False, False
        self.lost.set()
        return False, False

    async def position(self, ttl: float) -> tuple[bool, bytes | None, int]:
        """Return whether it is queued, its predecessor's key, and the version of that snapshot."""
        queue, rows = self.queue, list[Row]()
        snapshot = _verifying(queue.keeper, ttl)
        span = Span(queue.key_of(self.floor), self.key + b"\0")
        request: Json = {"keys": [encode(queue.key)], "spans": [span.to_json()], "reverse": True}
        while len(rows) < 3 and request.get("cursor") != "":
            page = await snapshot.read({**request, "limit": 3 - len(rows)})
            rows += map(row_of, page["rows"])
            request["cursor"] = page["cursor"]
        if [row.key for row in rows[:2]] != [queue.key, self.key]:
            return False, None, snapshot.version
        predecessor = rows[2].key if rows[2:] else None
        if predecessor:
            queue.ticket_of(predecessor)
        return self.is_queued(snapshot.cluster, rows[1], rows[0]), predecessor, snapshot.version


async def delete_keys(waiters: list[Waiter]) -> None:
    """Delete the keys of waiters, which their session does not if they were overwritten."""

    async def delete(tx: AsyncTransaction) -> None:
        for each in waiters:
            tx.delete(each.key)

    if waiters:
        await waiters[0].queue.transact(delete)


async def verify(holders: set[Waiter], session: int, ttl: float) -> None:
    """Read the keys of a session's holders, and notify those that are not queued."""
    current = holders.copy()
    for keeper in {each.queue.keeper for each in current}:
        group = [each for each in current if each.queue.keeper is keeper]
        with contextlib.suppress(Error):  # the session decides how long an outage may last
            snapshot = _verifying(keeper, ttl)
            rows = await snapshot.rows([k for w in group for k in (w.key, w.queue.key)])
            for each in group:
                if each in holders and not each.is_queued(
                    snapshot.cluster, rows.get(each.key), rows.get(each.queue.key)
                ):
                    holders.discard(each)
                    log.warning(
                        "a lock or leadership of session %016x was lost, because the session has "
                        "ended or its keys were deleted or overwritten",
                        session,
                    )
                    each.lost.set()
            await delete_keys([each for each in group if each.lost.is_set and each.key in rows])
