"""Reads and commits, with the request IDs that make a commit safe to send again."""

import functools
import math
import os
from collections.abc import Awaitable, Callable, Iterable
from contextvars import ContextVar

from . import _clock
from ._batch import Batcher, Part
from ._call import MAX_PAUSE_SECONDS, MIN_RETRY_SECONDS, RetryClock, Route, send_plain
from ._clusters import differ
from ._errors import Conflict, Error, RequestAborted
from ._runtime import Lane, log
from ._types import Json
from ._write_order import Repeat, overwrites

# How old the version that dates a request ID may be.
_VERSION_SECONDS = 5.0
# A leader recognizes a single-use ID from memory for this long, and later only from disk.
_SINGLE_USE_VERSION_SECONDS = 1.0
# The calls of a batch are overdue together, so each needs this share of the client's timeout.
_MIN_BATCHED_TIMEOUT = 0.9
# How long answers from a new cluster wait for the sessions to learn whether they exist there.
_RENEWAL_SECONDS = 1.0
# The longest round trip for which the timeouts of sessions and locks allow: 300 ms to the node,
# and as much from there to the leader.
_MAX_ROUND_TRIP_SECONDS = 0.6

# A retrying transaction may have reserved a key, and the calls that wait for it can fill a lane.
read_lane: ContextVar[Lane] = ContextVar("flotilla.read_lane", default="call")
# Ends all calls of an exit path that cannot run in the background.
exit_deadline: ContextVar[float] = ContextVar("flotilla.exit_deadline", default=math.inf)


class ExitTimeout(Exception):
    """exit_deadline has passed. This is not an Error, so that no loop retries it."""


def _nothing() -> None:
    return None


class Transport:
    """Sends the calls of a client. It is safe for concurrent use.

    Args:
        batcher: Returns what batches the caller's reads and commits with concurrent ones.
    """

    def __init__(
        self, route: Route, timeout: float, batcher: Callable[[], Batcher] | None = None
    ) -> None:
        self.batcher = batcher
        self.route, self.runtime, self.closed = route, route.runtime, route.closed
        self.timeout, self.clusters = timeout, route.clusters
        self.retrying: set[object] = set()  # the transactions that are admitted to retry
        self.on_close: set[Callable[[], object]] = self.closed.waiters
        self._version = ("0", "", -math.inf)  # a recent one, its cluster, and when it was requested
        self.round_trip = 0.0  # to the leader of the sessions; 0 before the first session

    def note_round_trip(self, seconds: float) -> None:
        """Note how long a session's call has taken. A slow one is more likely a failover."""
        limit = 2 * self.round_trip or _MAX_ROUND_TRIP_SECONDS
        self.round_trip = min(seconds, limit, _MAX_ROUND_TRIP_SECONDS)

    def overdue_for(self, ttl: float, limit: float) -> float:
        """Return when a call for a session also tries another node, with time left for that."""
        return max(min(ttl / 10, limit), min(2 * self.round_trip, ttl / 3))

    def close(self) -> None:
        self.closed.set()
        self.route.pool.clear()

    async def call(
        self,
        path: str,
        request: Json,
        *,
        timeout: float | None = None,
        writes: bool = False,
        overdue: float | None = None,
        serial: bool = False,
        headers: str = "",
        cluster: str = "",
        of_lock: bool = False,
        of_view: bool = False,
        lane: Lane = "call",
        batcher: Batcher | None = None,
        clock: RetryClock | None = None,
        in_doubt: set[object] | None = None,
    ) -> Json:
        """Send a request, and return the response with its "cluster". See Call for the options."""
        seconds = self.timeout if timeout is None else max(timeout, 0.01)
        queued = _clock.now()
        if queued >= exit_deadline.get():
            raise ExitTimeout("the cluster has not answered, and the process is exiting")
        seconds = min(seconds, exit_deadline.get() - queued)
        lone: Batcher | None = None
        if (
            self.batcher
            and lane == "call"
            and (path == "commit" or (path == "read" and "spans" not in request))
            and seconds >= _MIN_BATCHED_TIMEOUT * self.timeout
        ):
            batcher = self.batcher()
            if not batcher.calls:  # the only call does not even wait for the end of the loop's turn
                lone, batcher = batcher, None
                lone.calls += 1
        if batcher:
            part = Part(path, request, seconds, queued, writes, cluster, clock, of_lock, of_view)
            if in_doubt is not None:
                part.in_doubt = in_doubt
            response = await batcher.call(part)
        else:
            try:
                response = await send_plain(
                    self.route,
                    path,
                    request,
                    seconds,
                    queued,
                    None if lone else lane,
                    clock,
                    writes=writes,
                    overdue=overdue,
                    serial=serial,
                    headers=headers,
                    cluster=cluster,
                    of_lock=of_lock,
                    of_view=of_view,
                    in_doubt=in_doubt,
                )
            finally:
                if lone:
                    lone.calls -= 1
        if self.clusters.renewals and lane != "keep-alive":
            await self._await_renewals()
        return response

    async def _await_renewals(self) -> None:
        """Keep the application from using a new cluster's data under a lock that it has lost."""
        renewals = self.clusters.renewals
        deadline = _clock.now() + _RENEWAL_SECONDS + 3 * self.round_trip  # for a new connection
        for done in renewals:
            await self.runtime.wait(deadline - _clock.now(), done)
        renewals.clear()

    def _note_version(self, version: str, cluster: str, asked: float) -> None:
        self._version = (version, cluster, asked)
        self.clusters.note_version(cluster, int(version))

    def recent_version(self) -> tuple[str, str] | None:
        """Return a version that can date a request ID, and its cluster."""
        version, cluster, asked = self._version
        max_age = _SINGLE_USE_VERSION_SECONDS if self.route.single_use else _VERSION_SECONDS
        if _clock.now() - asked >= max_age or self.clusters.differs(cluster):
            return None
        return version, cluster

    async def new_version(
        self,
        timeout: float | None = None,
        batcher: Batcher | None = None,
        clock: RetryClock | None = None,
    ) -> tuple[str, str]:
        response = await self.read({}, timeout=timeout, batcher=batcher, clock=clock)
        return response["snapshot"], response["cluster"]

    async def read(
        self,
        request: Json,
        max_bytes: int = 0,
        timeout: float | None = None,
        cluster: str = "",
        batcher: Batcher | None = None,
        clock: RetryClock | None = None,
        overdue: float | None = None,
        of_view: bool = False,
    ) -> Json:
        asked = _clock.now()
        headers = f"Flotilla-Max-Bytes: {max_bytes}\r\n" if max_bytes else ""
        response = await self.call(
            "read",
            request,
            timeout=timeout,
            headers=headers,
            cluster=cluster,
            of_view=of_view,
            overdue=overdue and min(overdue, self.timeout / 2),
            lane=read_lane.get(),
            batcher=batcher,
            clock=clock,
        )
        if not request.get("snapshot") and not request.get("cursor"):
            self._note_version(response["snapshot"], response["cluster"], asked)
        return response

    def write(
        self, request: Json, batcher: Batcher | None = None, observed: bool = False
    ) -> Awaitable[int]:
        """Commit a single write, in order with the caller's other writes to its key.

        observed says that the caller will read the value that the write has left.
        """
        shared = batcher or (self.batcher() if self.batcher else None)
        if shared is None:  # a thread's calls do not overlap
            return self.commit(request)

        def send(left: float) -> Awaitable[int]:
            if shared.cancelled and overwrites(request):
                return self._overwrite(request, batcher, left, shared)
            return self.commit(request, batcher, left, shared)

        return shared.order.run(request, observed, self.timeout, send)

    def cancelled(self) -> dict[str, set[Repeat]]:
        """Return the caller's recently cancelled writes, by their encoded keys."""
        return self.batcher().cancelled if self.batcher else {}

    def superseding(self, keys: Iterable[str]) -> Callable[[], None]:
        """Return what forgets the writes to some encoded keys that have been cancelled so far.

        Call that once a later write to those keys has succeeded: a repetition could undo it.
        """
        if not (cancelled := self.cancelled()):
            return _nothing
        earlier = [(repeats, repeats.copy()) for key in keys if (repeats := cancelled.get(key))]

        def forget() -> None:
            for repeats, superseded in earlier:
                repeats -= superseded

        return forget

    async def _overwrite(
        self, request: Json, batcher: Batcher | None, timeout: float, ordered_by: Batcher
    ) -> int:
        """Commit after the key's cancelled writes, which get half of the time."""
        key, began = request["writes"][0]["key"], _clock.now()
        while ordered_by.cancelled.get(key) and (left := began + timeout / 2 - _clock.now()) > 0:
            repeat = ordered_by.cancelled[key].pop()
            try:
                await repeat(left)
            except Error as error:  # a failure is final too, unless the cluster is unavailable
                log.debug("the repetition of a cancelled write has failed: %s", error)
            except BaseException as cause:
                ordered_by.note_interrupted(key, repeat, cause)
                raise
        left = max(began + timeout - _clock.now(), timeout / 2)
        return await self.commit(request, batcher, left, ordered_by)

    def _repeat(self, attempt: Json, cluster: str, timeout: float) -> Awaitable[Json]:
        return self.call("commit", attempt, timeout=timeout, writes=True, cluster=cluster)

    async def commit(
        self,
        request: Json,
        batcher: Batcher | None = None,
        timeout: float | None = None,
        ordered_by: Batcher | None = None,
    ) -> int:
        """Commit under a new request ID, and return the version.

        "cluster" has issued the request's snapshot and retry token. "clock" is its transaction's.
        For "of_lock", see Call. ordered_by learns if a single write is cancelled.
        """
        cluster, of_lock = request.pop("cluster", ""), request.pop("of_lock", False)
        clock: RetryClock = request.pop("clock", None) or RetryClock()
        # The node queues such a commit after a conflict, and a second attempt would not wait.
        serial = bool(request.get("retry_token"))
        lane: Lane = "retry" if serial else "call"
        if not request.get("writes"):
            response = await self.call(
                "commit", request, serial=serial, cluster=cluster, lane=lane, clock=clock
            )
            return int(response["version"])
        forget = self.superseding(write["key"] for write in request["writes"])
        issued, issuer = self.recent_version() or await self.new_version(timeout, batcher, clock)
        deadline, pause = clock.now() + (timeout or self.timeout), 0.0
        while True:
            if differ(cluster, issuer):
                raise Conflict("another cluster has taken over since the transaction's reads")
            asked = _clock.now()
            attempt = {**request, "request_id": os.urandom(16).hex(), "issued": issued}
            if self.route.single_use:
                attempt["single_use_id"] = True
            in_doubt: set[object] = set()
            try:
                response = await self.call(
                    "commit",
                    attempt,
                    timeout=deadline - clock.now(),
                    writes=True,
                    serial=serial,
                    cluster=cluster or issuer,
                    of_lock=of_lock,
                    lane=lane,
                    batcher=batcher,
                    clock=clock,
                    in_doubt=in_doubt,
                )
            except RequestAborted as error:
                if clock.now() + pause + MIN_RETRY_SECONDS >= deadline:
                    raise
                log.info("commit is retried with a new request ID: %s", error)
            except BaseException as cause:
                if ordered_by and in_doubt and not isinstance(cause, Error):
                    repeat: Repeat = functools.partial(self._repeat, attempt, issuer)
                    ordered_by.note_interrupted(request["writes"][0]["key"], repeat, cause)
                raise
            else:
                self._note_version(response["version"], response["cluster"], asked)
                forget()
                return int(response["version"])
            await self.runtime.wait(pause)  # the node's clock may be behind that of a new leader
            pause = min(2 * pause + 0.005, MAX_PAUSE_SECONDS)
            issued, issuer = await self.new_version(deadline - clock.now(), batcher, clock)
