"""Reads and commits, with the request IDs that make a commit safe to send again."""

import math
import os
import time
from collections.abc import Callable
from contextvars import ContextVar

from ._call import MAX_PAUSE_SECONDS, Call, Route
from ._clusters import differ
from ._errors import Conflict, RequestAborted, Unavailable
from ._runtime import Lane, log
from ._types import Json
from ._warnings import Warner

# How old the version that dates a request ID may be.
_VERSION_SECONDS = 5.0
# A leader recognizes a single-use ID from memory for this long, and later only from disk.
_SINGLE_USE_VERSION_SECONDS = 1.0
# With less time than this, a new attempt would probably have an unknown outcome.
_MIN_RETRY_SECONDS = 0.1
# How long answers from a new cluster wait for the sessions to learn whether they exist there.
_RENEWAL_SECONDS = 1.0

# A retrying transaction may have reserved a key, and the calls that wait for it can fill a lane.
read_lane: ContextVar[Lane] = ContextVar("flotilla.read_lane", default="call")
# Ends all calls of an exit path that cannot run in the background.
exit_deadline: ContextVar[float] = ContextVar("flotilla.exit_deadline", default=math.inf)


class ExitTimeout(Exception):
    """exit_deadline has passed. This is not an Error, so that no loop retries it."""


class Transport:
    """Sends the calls of a client. It is safe for concurrent use."""

    def __init__(self, route: Route, timeout: float) -> None:
        self.route, self.runtime, self.closed = route, route.runtime, route.closed
        self.timeout, self.clusters = timeout, route.clusters
        self.warn = Warner()
        self.retrying: set[object] = set()  # the transactions that are admitted to retry
        self.on_close: set[Callable[[], object]] = self.closed.waiters
        self._version = ("0", "", -math.inf)  # a recent one, its cluster, and when it was requested
        self._answered = -math.inf
        self._single_use = False  # the cluster supports single-use request IDs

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
        lane: Lane = "call",
    ) -> Json:
        """Send a request, and return the response with its "cluster". See Call for the options."""
        seconds = self.timeout if timeout is None else max(timeout, 0.01)
        queued = time.monotonic()
        if queued >= exit_deadline.get():
            raise ExitTimeout("the cluster has not answered, and the process is exiting")
        seconds = min(seconds, exit_deadline.get() - queued)
        async with self.runtime.slot(lane):
            # The wait for a slot counts only while no other call is answered.
            left = seconds - (time.monotonic() - max(queued, self._answered))
            if left < min(seconds / 2, _MIN_RETRY_SECONDS):
                raise Unavailable(f"no earlier call was answered within {seconds:.3g} s")
            answer = await Call(
                self.route,
                path,
                request,
                left,
                writes=writes,
                overdue=overdue,
                serial=serial,
                headers=headers,
                cluster=cluster,
            ).run()
            self._answered = time.monotonic()
        self._single_use = answer.response.header("flotilla-single-use-ids") == "true"
        if self.clusters.renewals and lane != "keep-alive":
            await self._await_renewals()
        answer.fields["cluster"] = answer.cluster
        return answer.fields

    async def _await_renewals(self) -> None:
        """Keep the application from using a new cluster's data under a lock that it has lost."""
        renewals, deadline = self.clusters.renewals, time.monotonic() + _RENEWAL_SECONDS
        for done in renewals:
            await self.runtime.wait(deadline - time.monotonic(), done)
        renewals.clear()

    def _note_version(self, version: str, cluster: str, asked: float) -> None:
        self._version = (version, cluster, asked)
        self.clusters.note_version(cluster, int(version))

    async def _new_version(self, timeout: float | None = None) -> tuple[str, str]:
        response = await self.read({}, timeout=timeout)
        return response["snapshot"], response["cluster"]

    async def read(
        self, request: Json, max_bytes: int = 0, timeout: float | None = None, cluster: str = ""
    ) -> Json:
        asked = time.monotonic()
        # Nodes of release 0.4.0 would refuse the field, but they ignore the header.
        headers = f"Flotilla-Max-Bytes: {max_bytes}\r\n" if max_bytes else ""
        response = await self.call(
            "read", request, timeout=timeout, headers=headers, cluster=cluster, lane=read_lane.get()
        )
        if not request.get("snapshot") and not request.get("cursor"):
            self._note_version(response["snapshot"], response["cluster"], asked)
        return response

    async def commit(self, request: Json) -> int:
        """Commit under a new request ID, and return the version.

        "cluster" has issued the request's snapshot and retry token.
        """
        cluster = request.pop("cluster", "")
        # The node queues such a commit after a conflict, and a second attempt would not wait.
        serial = bool(request.get("retry_token"))
        lane: Lane = "retry" if serial else "call"
        if not request.get("writes"):
            response = await self.call("commit", request, serial=serial, cluster=cluster, lane=lane)
            return int(response["version"])
        (issued, issuer, asked), pause = self._version, 0.0
        max_age = _SINGLE_USE_VERSION_SECONDS if self._single_use else _VERSION_SECONDS
        if time.monotonic() - asked >= max_age or self.clusters.differs(issuer):
            issued, issuer = await self._new_version()
        deadline = time.monotonic() + self.timeout
        while True:
            if differ(cluster, issuer):
                raise Conflict("another cluster has taken over since the transaction's reads")
            asked = time.monotonic()
            attempt = {**request, "request_id": os.urandom(16).hex(), "issued": issued}
            if self._single_use:
                attempt["single_use_id"] = True
            try:
                response = await self.call(
                    "commit",
                    attempt,
                    timeout=deadline - asked,
                    writes=True,
                    serial=serial,
                    cluster=cluster or issuer,
                    lane=lane,
                )
            except RequestAborted as error:
                if time.monotonic() + pause + _MIN_RETRY_SECONDS >= deadline:
                    raise
                log.info("commit is retried with a new request ID: %s", error)
            else:
                self._note_version(response["version"], response["cluster"], asked)
                return int(response["version"])
            await self.runtime.wait(pause)  # the node's clock may be behind that of a new leader
            pause = min(2 * pause + 0.005, MAX_PAUSE_SECONDS)
            issued, issuer = await self._new_version(deadline - time.monotonic())
