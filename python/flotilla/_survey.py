"""How a new client with several addresses chooses its cluster.

The first answer would be a matter of chance if one address led to another cluster. So the client
asks all addresses at once, and fails for good unless one cluster has replaced all the others. A
dead address must not delay the first call for long, so an answer that comes later fails only the
calls after it.
"""

import contextlib
import functools
import os
from typing import TYPE_CHECKING, NamedTuple

from . import _clock
from ._clusters import predecessors
from ._connection import Connection, NetworkError, Response
from ._endpoints import Target
from ._runtime import Flag

if TYPE_CHECKING:
    from ._call import Route

# How long calls wait for the other addresses, once one has answered.
_GRACE_SECONDS = 0.25
_PROBE_SECONDS = 3.0


class _Report(NamedTuple):
    target: Target
    cluster: str
    predecessors: set[str]
    serves: bool


class Survey:
    """One request to each address. Concurrent calls share it."""

    def __init__(self, route: "Route") -> None:
        self._route, self._pid = route, os.getpid()
        self._deadline = self._grace_end = _clock.now() + _PROBE_SECONDS
        self._pending = set(route.pool.targets())
        self._reports: list[_Report] = []
        self._answered, self._ended = Flag(), Flag()
        self._awaited = False  # a call has stopped waiting, so each report is judged at once

    def running(self) -> bool:
        return self._pid == os.getpid() and not self._ended.is_set and _clock.now() < self._deadline

    async def start(self) -> None:
        await self._probe_all(list(self._pending))

    async def wait(self, seconds: float) -> None:
        """Wait for the answers, and give the client its cluster or its failure."""
        route, until = self._route, _clock.now() + seconds
        await route.runtime.wait(seconds, self._answered, self._ended, route.closed)
        left = min(until, self._grace_end) - _clock.now()
        await route.runtime.wait(left, self._ended, route.closed)
        self._awaited = True
        for silent in self._pending.copy():
            route.pool.avoid(silent, broken=False)
        self._judge()

    def _judge(self) -> None:
        clusters, reports = self._route.clusters, self._reports.copy()
        seen = {report.cluster: report.target for report in reports}
        # After a fail-back, two clusters may have replaced each other, but only one serves.
        heads = [r for r in reports if seen.keys() <= {r.cluster, *r.predecessors}]
        if reports and not heads:
            places = " and ".join(f"{cluster} at {target}" for cluster, target in seen.items())
            clusters.failure = (
                f"the endpoints lead to unrelated clusters, {places}: "
                "correct the endpoints or stop the wrong node, and create a new client"
            )
        elif serving := [head.cluster for head in heads if head.serves]:
            clusters.current, clusters.bound = clusters.current or serving[0], True

    async def _probe_all(self, targets: list[Target]) -> None:
        for target in targets:
            try:
                self._route.runtime.spawn(functools.partial(self._probe, target), "survey")
            except RuntimeError:  # the interpreter is shutting down
                await self._probe(target)

    async def _probe(self, target: Target) -> None:
        route, endpoint = self._route, target.endpoint
        try:
            if target.address is None:
                seconds = self._deadline - _clock.now()
                await route.runtime.wait(seconds, endpoint.look_up(), route.closed)
                found = [each for each in endpoint.targets if each.address is not None]
                self._pending.update(found)
                if not found:
                    raise NetworkError(endpoint.lookup_error)
                await self._probe_all(found)
                return
            tls = route.tls.context() if route.tls and endpoint.tls else None
            with contextlib.closing(Connection(route.runtime, tls)) as connection:
                connection.stall, connection.deadline = _PROBE_SECONDS, self._deadline
                await connection.open(target.address, endpoint.host)
                head = f"GET /healthz HTTP/1.1\r\nHost: {endpoint.authority}\r\n{route.headers}\r\n"
                await connection.send(head.encode())
                response = route.response(connection)
                self._note(target, await response.status(), response)
        except NetworkError:  # the calls' own attempts report the cause
            route.pool.avoid(target, broken=False)
        finally:
            self._pending.discard(target)
            if not self._pending:
                self._ended.set()

    def _note(self, target: Target, status: int, response: Response) -> None:
        # A cluster that is starting or offline counts, or the client would settle for a stray one.
        cluster = response.header("flotilla-cluster")
        if cluster and response.header("flotilla-standby") != "true":
            self._reports.append(_Report(target, cluster, predecessors(response), status == 200))
        if status >= 500:
            self._route.pool.avoid(target, broken=False)
        self._grace_end = min(self._grace_end, _clock.now() + _GRACE_SECONDS)
        self._answered.set()
        if self._awaited:
            self._judge()
            if status == 200 and (current := self._route.clusters.current):
                self._route.clusters.note_answer(response, current)  # it may be a successor
