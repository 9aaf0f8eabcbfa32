"""The ticket lock on which locks and elections are built.

Its keys and rules are those of the Go package client/recipes, whose wait_queue.go and cleanup.go
have the safety arguments:

    NAME/line                                      the last ticket, and a floor for all waiters
    NAME/line/0000000000000000042/SESSION-ATTEMPT  a waiter, with its ticket
"""

import contextlib
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass

from ._errors import InvalidArgument, VersionTooOld
from ._runtime import Flag
from ._scan import Scan
from ._snapshot import Keeper, Snapshot
from ._transaction import AsyncTransaction, transact
from ._types import Row, Span
from ._watch import Feed

# The bits of a version that follow its milliseconds.
_LOGICAL_BITS = 18
_TEMPORARY = b" temporary"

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


class WaitQueue:
    def __init__(self, keeper: Keeper, waiting: Waiting, name: bytes, is_lock: bool) -> None:
        self.keeper, self.transport = keeper, keeper.transport
        self.name, self.key = name, name + b"/line"
        self.is_lock = is_lock
        self._waiting = waiting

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

    def parse(self, value: bytes | None) -> Tickets:
        if value is None:
            return Tickets(0, 1, self.is_lock)
        if not (match := re.match(rb"(\d{1,19}) (\d{1,19})", value)):
            raise _foreign(self.key)
        return Tickets(int(match[1]), int(match[2]), value.endswith(_TEMPORARY))

    async def waiters(self, span: Span, limit: int, reverse: bool = False) -> tuple[list[Row], int]:
        """Return the current waiters in a span, and the version of that snapshot."""
        snapshot = Snapshot(self.keeper)
        rows = [row async for row in Scan(snapshot, span, limit, reverse)]
        for row in rows:
            self.ticket_of(row.key)
        return rows, snapshot.version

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

    async def clean_up(self) -> None:
        """Delete the ticket key of a free lock."""

        async def delete(tx: AsyncTransaction) -> bool:
            tickets = self.parse(value := await tx.get(self.key))
            if value is None or not tickets.temporary or await self.lowest(tickets) is not None:
                return True
            if self.time_of(tx.snapshot) <= tickets.last:
                return False  # the next ticket could be lower
            tx.delete(self.key)
            return True

        for pause in (0.001, 0.002, 0.004, 0.008):
            if not self.is_lock or await transact(self.keeper, delete):
                return
            await self.transport.runtime.wait(pause)
