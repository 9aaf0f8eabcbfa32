"""One call, which is sent to one node after another until it is answered.

A client cannot tell a frozen node from a slow call. So an attempt that is overdue stays open while
the next one starts, and the first answer counts. Every request must be safe to send twice.
"""

import json
import logging
import math
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any

from . import _clock
from ._clusters import Clusters, UnrelatedCluster
from ._connection import Connection, NetworkError, Refusal, Response
from ._endpoints import Pool, Target, jitter
from ._errors import (
    ConditionFailed,
    Conflict,
    Error,
    InvalidArgument,
    OutcomeUnknown,
    PermissionDenied,
    RequestAborted,
    SessionEnded,
    TooLarge,
    Unauthenticated,
    Unavailable,
    from_json,
)
from ._runtime import Flag, Lane, Runtime, idle, log
from ._survey import Survey
from ._tls import TLS
from ._types import Json

# When an attempt is overdue, at first. A short timeout lowers it.
_OVERDUE_SECONDS = 3.0
_MAX_OPEN_ATTEMPTS = 4
MAX_PAUSE_SECONDS = 0.5
# With less time than this, a new attempt would probably have an unknown outcome.
MIN_RETRY_SECONDS = 0.1
_MAX_REQUEST_BYTES = 32 << 20
# A node is expected to process a request at least this fast.
_NODE_BYTES_PER_SECOND = 2 << 20
# A load balancer may have just one backend that is not a node.
_WRONG_SERVER_TRIES = 3

TRANSIENT = {"UNAVAILABLE", "OVERLOADED", "OUTCOME_UNKNOWN"}
# The answers that hold for every attempt with a request ID.
_FINAL = (Conflict, ConditionFailed, SessionEnded, RequestAborted, OutcomeUnknown)
# These invite a retry, or belong to a node's answer whose body was lost.
_RETRIED_STATUSES = {408, 409, 410, 412, 421, 425, 429}
# The statuses with which a proxy, or some other server, refuses a request.
_REFUSALS: dict[int, type[Error]] = {
    **dict.fromkeys({*range(300, 452), 501, 505} - _RETRIED_STATUSES, Unavailable),
    401: Unauthenticated,
    403: PermissionDenied,
    407: Unauthenticated,
    413: TooLarge,
    414: TooLarge,
    431: TooLarge,
}

_NO_SLOT = nullcontext()
to_json = json.JSONEncoder(separators=(",", ":"), check_circular=False).encode


@dataclass
class Route:
    """What the calls of a client share."""

    runtime: Runtime
    response: Callable[[Connection], Response]
    pool: Pool
    tls: TLS | None
    headers: str
    closed: Flag
    clusters: Clusters = field(default_factory=Clusters)
    survey: Survey | None = None  # the latest
    answered: float = -math.inf  # when a call last succeeded
    single_use: bool = False  # the cluster supports single-use request IDs

    def note_success(self, response: Response) -> None:
        self.answered = _clock.now()
        self.single_use = response.header("flotilla-single-use-ids") == "true"

    def deadline(self, timeout: float, queued: float, clock: "RetryClock | None" = None) -> float:
        """Return a queued call's deadline. Its wait counts only while no other call is answered."""
        if clock and self.answered > queued:
            clock.skip(queued, self.answered)
        return max(queued, self.answered) + timeout


class RetryClock:
    """The time that limits the retries of several calls in a row.

    Like the deadline of one call, it does not count a wait in a queue that is moving.
    """

    _skipped = 0.0
    _skipped_until = -math.inf  # concurrent calls wait together

    def now(self) -> float:
        return _clock.now() - self._skipped

    def skip(self, start: float, end: float) -> None:
        if (seconds := end - max(start, self._skipped_until)) > 0:
            self._skipped, self._skipped_until = self._skipped + seconds, end


@dataclass
class Answer:
    """A node's message. Only the connection of a stream is still open."""

    fields: Json
    response: Response
    target: Target
    connection: Connection
    cluster: str


def decode(data: bytes, status: int = 200) -> Json:
    """Return a node's message, or raise its error."""
    try:
        fields = json.loads(data.decode())
    except (json.JSONDecodeError, UnicodeDecodeError):
        fields = None
    if isinstance(fields, dict):
        if isinstance(error := fields.get("error"), dict) and "maybe_applied" in error:
            raise from_json(error)
        if status == 200:
            return fields
    if status == 200 and data[:1] in b"{":
        raise NetworkError("the connection was closed before the response ended")
    message = f"HTTP {status} {data[:100]!r}"
    if status not in _REFUSALS and status != 200:
        raise NetworkError(message)
    if (kind := _REFUSALS.get(status, Unavailable)) is not Unavailable:
        message += "; a proxy has refused the request: check its settings"
        raise Refusal(kind, message, of_client=True, tries=1)
    message += "; is this a node's --api port?"
    if status == 200:
        raise NetworkError(message)
    raise Refusal(kind, message, tries=_WRONG_SERVER_TRIES)


async def read_body(response: Response, status: int) -> bytes:
    try:
        return await response.read()
    except NetworkError:
        if status != 413:  # a proxy resets the connection if it leaves an upload unread
            raise
        return b""


def _overdue_after(timeout: float) -> float:
    return min(_OVERDUE_SECONDS, max(timeout / 5, min(timeout / 2, 0.1)))


def pause_after(failures: int) -> float:
    return min(0.01 * failures, MAX_PAUSE_SECONDS) * (1 - jitter() / 2)


def check_doubt(error: Error, in_doubt: set[object]) -> None:
    """Raise OutcomeUnknown if an attempt may be applied in spite of the error."""
    if in_doubt and not isinstance(error, _FINAL):
        raise OutcomeUnknown(f"an attempt got no answer, then: {error}") from error


def timed_out(timeout: float, in_doubt: set[object], source: object, cause: Exception) -> Error:
    kind = OutcomeUnknown if in_doubt else Unavailable
    return kind(f"no answer within {timeout:.3g} s; last error, from {_describe(source, cause)}")


def _describe(source: object, cause: Exception) -> str:
    if isinstance(source, Target) and source.answered < 0 and not isinstance(cause, Error):
        return f"{source}: {cause}{source.endpoint.hint}"
    return f"{source}: {cause}"


async def send_plain(
    route: Route,
    path: str,
    request: Json | str,
    timeout: float,
    queued: float,
    lane: Lane | None,
    clock: RetryClock | None,
    **options: Any,
) -> Json:
    """Run a Call with the options, and return the response with its "cluster".

    Without a lane, it needs no slot: a Batcher limits the number of such calls.
    """
    async with route.runtime.slot(lane) if lane else _NO_SLOT:
        left = route.deadline(timeout, queued, clock) - _clock.now()
        if left < min(timeout / 2, MIN_RETRY_SECONDS):
            raise Unavailable(f"no earlier call was answered within {timeout:.3g} s")
        call = Call(route, path, request, left, **options)
        answer = await call.run()
        route.note_success(answer.response)
    answer.fields["cluster"] = answer.cluster
    if path == "end-session":
        answer.fields["overwritten_keys"] = answer.response.header("flotilla-overwritten-keys")
        answer.fields["repeated"] = len(call._in_doubt) > 1
    return answer.fields


class Call:
    """The attempts of one call.

    Args:
        request: The message, or its JSON.
        writes: An attempt without an answer makes the outcome unknown.
        overdue: Replaces the time after which the second attempt starts.
        serial: Nodes end each attempt before the next one starts.
        stream: Makes the call a stream, and ends it.
        cluster: The cluster that has issued the request's versions.
        of_lock: The call is a commit of a lock or election, which alone may write their keys.
        of_view: The call is the read that chooses a view's snapshot.
        in_doubt: The call's attempts in batches that may be applied. This adds its own.
    """

    def __init__(
        self,
        route: Route,
        path: str,
        request: Json | str,
        timeout: float,
        *,
        writes: bool = False,
        overdue: float | None = None,
        serial: bool = False,
        stream: Flag | None = None,
        headers: str = "",
        cluster: str = "",
        of_lock: bool = False,
        of_view: bool = False,
        in_doubt: set[object] | None = None,
    ) -> None:
        self._body = (request if isinstance(request, str) else to_json(request)).encode()
        if len(self._body) > _MAX_REQUEST_BYTES:
            raise TooLarge(f"the request has {len(self._body)} bytes in JSON, the limit is 32 MiB")
        if cluster:
            headers += f"Flotilla-Cluster: {cluster}\r\n"
        self._lock_calls = "0" if of_lock else ""  # the indexes of such commits
        self._view_calls = "0" if of_view else ""  # and of such reads
        self._route, self._path, self._headers = route, path, headers
        self._writes, self._serial, self._stream = writes, serial, stream
        self._timeout, self._deadline = timeout, _clock.now() + timeout
        self._overdue = overdue or _overdue_after(timeout)
        self._open: dict[Connection, Target] = {}  # oldest first
        self._expected: dict[Connection, str] = {}  # the client's cluster when each attempt began
        self._in_doubt = set() if in_doubt is None else in_doubt  # the attempts that may be applied
        self._tried: set[Target] = set()  # in this round
        self._refusals: dict[Target, Refusal] = {}  # in this round
        self._reached = False  # in this round, a target was reached, and did not refuse
        self._failures = self._slow = self._refused = 0
        self._last: tuple[object, Exception] | None = None
        self._pending: tuple[Target, float] | None = None  # the latest attempt, until it fails

    async def run(self) -> Answer:
        try:
            while True:
                if self._route.closed.is_set or (self._stream and self._stream.is_set):
                    await idle(self._route.runtime)
                    raise InvalidArgument("the client is closed")
                await self._choose_cluster()
                if _clock.now() >= self._deadline:
                    break
                if answer := await self._attempt() or await self._end_round():
                    return answer
            if answer := await self._await_answer(0):
                return answer
        except Error as error:
            check_doubt(error, self._in_doubt)
            raise
        except BaseException:  # a cancellation, or the exception of a signal handler
            self._note_cancelled()
            raise
        finally:
            # An interrupted call thus never leaves its response for another call to read.
            for connection in self._open:
                connection.close()
        source, cause = self._last or ("the client", Exception("the lookup timed out"))
        raise timed_out(self._timeout, self._in_doubt, source, cause) from cause

    def _note_cancelled(self) -> None:
        if self._pending:
            self._route.pool.note_cancelled(*self._pending)

    async def _choose_cluster(self) -> None:
        """Before each round of a new client, find out where its endpoints lead."""
        route = self._route
        if not route.clusters.bound and not self._tried and len(route.pool.targets()) > 1:
            if (survey := route.survey) is None or not survey.running():
                survey = route.survey = Survey(route)
                await survey.start()
            await survey.wait(min(self._overdue, (self._deadline - _clock.now()) / 2))
        if route.clusters.failure:
            raise InvalidArgument(route.clusters.failure)

    async def _attempt(self) -> Answer | None:
        began, pool = _clock.now(), self._route.pool
        target, cluster = pool.choose(self._tried), self._route.clusters.current
        self._pending = target, began
        if len(self._open) == _MAX_OPEN_ATTEMPTS:
            self._close(next(iter(self._open)))
        if connection := pool.take(target, cluster) or await self._connect(target):
            self._open[connection], self._expected[connection] = target, cluster
            due = await self._send(target, connection)
            if answer := await self._await_answer(due, connection):
                return answer
            if connection in self._open:
                self._fail(target, NetworkError(f"no response in {_clock.now() - began:.1f} s"))
        if _clock.now() - began > self._overdue * 0.8:
            self._slow += 1
            if self._slow % max(len(pool.targets()), 3) == 0:
                self._overdue *= 2
        return None

    async def _connect(self, target: Target) -> Connection | None:
        route, endpoint = self._route, target.endpoint
        if target.address is None:
            seconds = min(self._overdue, self._deadline - _clock.now())
            await route.runtime.wait(seconds, endpoint.look_up())
            if target in endpoint.targets:
                self._fail(target, NetworkError(endpoint.lookup_error), reached=False)
            return None
        if endpoint.is_name:
            endpoint.look_up()
        tls = route.tls.context() if route.tls and endpoint.tls else None
        connection = Connection(route.runtime, tls)
        connection.stall, connection.deadline = self._overdue, self._deadline
        self._open[connection] = target
        try:
            await connection.open(target.address, endpoint.host)
        except NetworkError as error:
            self._close(connection)
            self._fail(target, error, reached=False)
            return None
        return connection

    async def _send(self, target: Target, connection: Connection) -> float:
        """Send the request, and return when its answer is overdue."""
        began = _clock.now()
        seconds = self._deadline - began
        if self._serial:
            seconds = min(seconds, self._overdue)
        query = "" if self._stream else f"?timeout={min(max(seconds, 0.01), 3600) * 1000:.0f}ms"
        follows = f"Flotilla-Follows: {own}\r\n" if (own := self._expected[connection]) else ""
        views = f"Flotilla-View-Calls: {self._view_calls}\r\n" if self._view_calls else ""
        head = (
            f"POST /v1/{self._path}{query} HTTP/1.1\r\nHost: {target.endpoint.authority}\r\n"
            f"Content-Length: {len(self._body)}\r\n{self._route.headers}{self._headers}"
            f"Flotilla-Lock-Calls: {self._lock_calls or 'none'}\r\n{views}{follows}\r\n"
        )
        # A large transfer is expensive to repeat, so it may pause for longer.
        extra = min(len(self._body) / _NODE_BYTES_PER_SECOND, self._timeout / 5)
        connection.stall, connection.deadline = self._overdue + extra, self._deadline
        try:
            await connection.send(head.encode() + self._body)
        except NetworkError as error:
            if isinstance(error, Refusal) or not connection.readable():  # else it says why
                self._close(connection)
                self._fail(target, error)
            return 0
        if self._writes:
            self._in_doubt.add(connection)
        # Buffers on the way may still hold a part of a slow upload.
        now = _clock.now()
        upload = now - began
        return min(now + connection.stall + upload / 2, self._deadline + upload * 1.5)

    async def _await_answer(self, until: float, latest: Connection | None = None) -> Answer | None:
        """Wait for an answer to any attempt, until the latest has failed."""
        while self._open and (latest is None or latest in self._open):
            sockets = [connection.socket for connection in self._open]
            seconds = min(until - _clock.now(), 3600)
            await self._route.runtime.select(sockets, False, seconds)
            for connection in list(self._open):
                if connection.readable() and (answer := await self._receive(connection)):
                    return answer
            if _clock.now() >= until:
                break
        return None

    async def _receive(self, connection: Connection) -> Answer | None:
        route, target = self._route, self._open[connection]
        response = route.response(connection)
        streams = throttled = False
        try:
            status = await response.status()
            # Even a refusal may return the connection to the pool, which must know its cluster.
            connection.cluster = response.header("flotilla-cluster") or connection.cluster
            streams = self._stream is not None and status == 200
            body = await (response.readline() if streams else read_body(response, status))
            route.clusters.check_answer(response, self._expected[connection])
            throttled = status == 429
            fields = decode(body, status)
        except NetworkError as error:
            if isinstance(error, Refusal):
                self._in_doubt.discard(connection)
            cause: Exception = error
        except Error as error:
            # A transient error leaves a doubt, because a proxy may have tried another node first.
            if error.code not in TRANSIENT:
                target.note_answer()
                cluster = self._note_cluster(connection, response)
                if isinstance(error, Conflict):
                    error._cluster = cluster
                self._in_doubt.discard(connection)
                if not isinstance(error, Unauthenticated) or not self._renewed(connection):
                    self._release(connection, not streams, response)
                    raise
            cause = error
        else:
            target.note_answer()
            cluster = self._note_cluster(connection, response)
            if streams:
                del self._open[connection]
            else:
                self._release(connection, True, response)
            return Answer(fields, response, target, connection, cluster)
        # After other errors, and at a node's limit of watches, a new connection lets a load
        # balancer choose another node.
        if throttled and self._stream is None:
            if connection in self._in_doubt:
                self._in_doubt.add(object())  # the connection's next answer must not clear this
            self._release(connection, True, response)
        else:
            self._close(connection)
        self._fail(target, cause, broken=not throttled)
        return None

    def _note_cluster(self, connection: Connection, response: Response) -> str:
        connection.cluster = cluster = response.header("flotilla-cluster")
        self._route.clusters.note_answer(response, self._expected[connection])
        return cluster

    def _renewed(self, connection: Connection) -> bool:
        """Return whether the certificate has been replaced since a connection was opened."""
        return self._route.tls is not None and connection.tls not in (
            None,
            self._route.tls.context(),
        )

    def _release(self, connection: Connection, complete: bool, response: Response) -> None:
        reusable = complete and connection.intact and response.keeps_alive()
        self._route.pool.put(self._open.pop(connection), connection, reusable)
        if self._route.closed.is_set:
            self._route.pool.clear()

    def _close(self, connection: Connection) -> None:
        connection.close()
        del self._open[connection]
        self._expected.pop(connection, None)

    def _fail(
        self, target: Target, cause: Exception, reached: bool = True, broken: bool = True
    ) -> None:
        level = logging.INFO if self._failures else logging.WARNING
        log.log(
            level, "%s failed at %s, and is retried if time is left: %s", self._path, target, cause
        )
        self._route.pool.avoid(target, broken)
        self._tried.add(target)
        if self._pending and self._pending[0] is target:
            self._pending = None
        self._failures += 1
        if isinstance(cause, Refusal):
            self._refusals[target] = cause
        elif reached:
            self._reached = True
        # An attempt that the deadline cuts short says little, and so does a closed port.
        last = self._last and self._last[1]
        telling = reached or not isinstance(last, Refusal | UnrelatedCluster)
        if self._last is None or (telling and _clock.now() < self._deadline):
            self._last = (target, cause)

    async def _end_round(self) -> Answer | None:
        """Once all targets have failed, report their refusal, or pause."""
        targets = self._route.pool.targets()
        if not self._tried.issuperset(targets):
            return None
        until = min(_clock.now() + pause_after(self._failures), self._deadline)
        # A few bad certificates must not end a call while most nodes are restarting.
        definite = 2 * len(self._refusals) >= len(targets) or any(
            r.of_client for r in self._refusals.values()
        )
        if definite and not self._open and not self._reached:
            self._refused += len(self._refusals)
            tries = min(r.tries for r in self._refusals.values())
            if self._refused >= tries or self._slow or until == self._deadline:
                target, refusal = self._refusals.popitem()
                raise refusal.kind(_describe(target, refusal))
        else:
            self._refused = 0
        self._tried, self._refusals, self._reached = set(), {}, False
        if answer := await self._await_answer(until):
            return answer
        await self._route.runtime.wait(until - _clock.now(), self._route.closed)
        return None
