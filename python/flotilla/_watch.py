"""Watches, which resume on another node after a failure."""

import functools
import math
import os
import threading
import weakref
from typing import Any

from . import _clock
from ._call import MAX_PAUSE_SECONDS, Answer, Call, decode
from ._connection import NetworkError
from ._errors import InvalidArgument, Unavailable
from ._progress import Gap, Progress
from ._runtime import Flag, idle, log
from ._transport import Transport
from ._types import (
    OMITTED,
    Batch,
    Duration,
    Event,
    Span,
    event_of,
    parse_position,
    position_of,
    to_timeout,
    version_of,
)

# A node sends a message every 5 seconds.
_SILENCE_SECONDS = 12.0
# Replaces an infinite timeout of a request for progress.
_MAX_CALL_SECONDS = 86_400.0


class _Fetch:
    """The wait for one batch. It outlasts a caller who times out or is cancelled."""

    def __init__(self) -> None:
        self.claimed = threading.Lock()
        self.done = Flag()
        self.result: Batch | Exception | None = None


class AsyncWatch:
    """An iterator over batches of changes; see Client.watch.

    One thread or task may iterate, and any may close it, which ends the iteration. A wait that
    times out or is cancelled loses no change. After a fork, each process gets every change. A
    watch to which nothing refers is closed.
    """

    def __init__(self, feed: "Feed") -> None:
        self._feed = feed
        self._exited = False
        finalizer: Any = weakref.finalize(self, feed.close)
        finalizer.atexit = False  # the application's exit handlers may still use the watch

    @classmethod
    async def _start(
        cls, transport: Transport, span: Span, after: str, after_version: int
    ) -> "AsyncWatch":
        version = version_of("after_version", after_version)
        cluster = transport.clusters.origin(version)
        if after is not OMITTED:
            if version:
                raise InvalidArgument("give only one of after and after_version")
            cluster, version = parse_position(after)
        return cls(await Feed.start(transport, span, version, cluster))

    @property
    def position(self) -> str:
        """All changes up to here have been returned. A watch of any client can resume after it."""
        return position_of(self._feed.cluster, self._feed.version)

    @property
    def version(self) -> int:
        """All changes up to this version have been returned. Reads can take it as a snapshot."""
        return self._feed.version

    @property
    def closed(self) -> bool:
        """True once the watch or its client has been closed."""
        return self._feed.closed

    async def next(self, timeout: Duration | None = None) -> Batch | None:
        """Return the next batch, or None if the timeout passes or the watch is closed."""
        return await self._feed.next(to_timeout(timeout))

    async def request_progress(
        self, version: int = OMITTED, *, timeout: Duration | None = None
    ) -> int:
        """Make the watch return a batch, perhaps without events, at or above a version.

        The default is the present: every write to the watched keys that was acknowledged before
        the call. The result is the version that the watch will reach. Any thread or task may call
        this, and concurrent calls share their requests. The default timeout is the client's.
        """
        feed = self._feed
        return await feed.request_progress(version_of("version", version), feed.deadline(timeout))

    async def wait_for_progress(
        self, version: int = OMITTED, *, timeout: Duration | None = None
    ) -> int:
        """Like request_progress, but also wait until the loop has come back from that batch.

        What the loop maintains is then up to date. Call it from another thread or task. If the
        timeout passes or the watch is closed, it raises Unavailable.
        """
        feed = self._feed
        return await feed.wait_for_progress(version_of("version", version), feed.deadline(timeout))

    async def close(self) -> None:
        """End the watch."""
        self._feed.close()

    def __aiter__(self) -> "AsyncWatch":
        return self

    async def __anext__(self) -> Batch:
        if (batch := await self._feed.next(None)) is None:
            raise StopAsyncIteration
        return batch

    async def __aenter__(self) -> "AsyncWatch":
        if self._exited:
            await idle(self._feed._transport.runtime)
            raise InvalidArgument("an earlier with block has closed the watch: start another")
        return self

    async def __aexit__(self, *_: object) -> None:
        self._exited = True
        self._feed.close()


class Feed:
    """A watch's state. The client and the reader refer only to this, so a watch can be freed."""

    def __init__(self, transport: Transport, span: Span, after: int, cluster: str) -> None:
        self.cluster = cluster
        self._streamed = after  # the version according to the stream
        self._progress = Progress()
        self._transport, self._span = transport, span
        self._pid = os.getpid()
        self._closed = Flag()
        self._reading = threading.Lock()  # its holder may close the stream
        self._stream: Answer | None = None
        self._fetch: _Fetch | None = None

    @classmethod
    async def start(cls, transport: Transport, span: Span, after: int, cluster: str = "") -> "Feed":
        feed = cls(transport, span, after, cluster)
        stream = await feed._connect()
        feed._streamed = after or int(stream.fields["version"])
        transport.on_close.add(feed.close)
        if transport.closed.is_set:
            feed.close()
        return feed

    @property
    def closed(self) -> bool:
        return self._closed.is_set

    @property
    def version(self) -> int:
        return max(self._streamed, self._progress.returned)

    async def next(self, timeout: float | None, *stop: Flag) -> Batch | None:
        self._check_fork()
        runtime, progress = self._transport.runtime, self._progress
        deadline = None if timeout is None else _clock.now() + timeout
        if self.closed:
            await idle(runtime)
        if progress.processed < progress.returned:
            progress.processed = progress.returned
            progress.notify()
        while not self.closed:
            with progress.listening() as changed:
                gap, version = progress.gap, self.version
                if gap.version > progress.returned and gap.last_change <= version:
                    return self._batch([], max(gap.version, version))
                fetch = self._fetch = self._fetch or _Fetch()
                if not fetch.claimed.locked():
                    # In the background, no signal handler can interrupt the reading of a message.
                    runtime.spawn(functools.partial(self._run, fetch), "watch")
                left = None if deadline is None else deadline - _clock.now()
                await runtime.wait(left, fetch.done, self._closed, changed, *stop)
            if self.closed or not (fetch.done.is_set or changed.is_set):
                break
            if fetch.done.is_set and self._fetch is fetch:
                if isinstance(result := fetch.result, Batch):
                    self._streamed, self._fetch = result.version, None
                    return self._batch(result.events, self.version)
                self._fetch = None
                if result is not None:
                    raise result
        return None

    def _batch(self, events: list[Event], version: int) -> Batch:
        self._progress.returned = version
        return Batch(events, version, position_of(self.cluster, version))

    def deadline(self, timeout: Duration | None) -> float:
        seconds = self._transport.timeout if timeout is None else to_timeout(timeout)
        return _clock.now() + (math.inf if seconds is None else seconds)

    async def request_progress(self, version: int, deadline: float) -> int:
        """Make the watch reach a version, or the present if that is 0, and return that version."""
        self._check_fork()
        progress = self._progress
        ticket = next(progress.tickets)
        while True:
            self._check_open()
            if progress.gap.version < version <= self.version:
                progress.note(Gap(version, 0))
            with progress.listening() as changed:
                if 0 < version <= progress.gap.version:
                    return version
                if not version and progress.present_at > ticket:
                    return progress.gap.version
                if not progress.calling.acquire(blocking=False):  # the next call may serve many
                    await self._await_change(changed, deadline)
                    continue
                try:
                    await self._find_gap(version, deadline)
                finally:
                    progress.calling.release()
                    progress.notify()

    async def wait_for_progress(self, version: int, deadline: float) -> int:
        version = await self.request_progress(version, deadline)
        while True:
            with self._progress.listening() as changed:
                if self._progress.processed >= version:
                    return version
                await self._await_change(changed, deadline)

    async def _find_gap(self, until: int, deadline: float) -> None:
        transport, progress = self._transport, self._progress
        # A reader that is behind need not have its backlog searched again.
        known = max(Gap(self.version, 0), progress.gap)
        request = {"span": self._span.to_json(), "after": str(known.version), "until": str(until)}
        ticket, timeout = next(progress.tickets), min(deadline - _clock.now(), _MAX_CALL_SECONDS)
        found = await transport.call("progress", request, timeout=timeout, cluster=self.cluster)
        progress.note(Gap(int(found["version"]), int(found["last_change"]) or known.last_change))
        if not until:
            progress.present_at = ticket

    async def _await_change(self, changed: Flag, deadline: float) -> None:
        self._check_open()
        if (left := deadline - _clock.now()) <= 0:
            raise Unavailable(
                "the watch has not reached the version in time: keep its loop running, "
                "and inside the loop, use request_progress"
            )
        await self._transport.runtime.wait(min(left, _MAX_CALL_SECONDS), changed, self._closed)

    def _check_open(self) -> None:
        if self.closed:
            raise Unavailable("the watch is closed: start another, or read the keys")

    async def _run(self, fetch: _Fetch) -> None:
        if not fetch.claimed.acquire(blocking=False):
            return
        try:
            with self._reading:
                try:
                    fetch.result = await self._read_batch()
                except Exception as error:
                    fetch.result = error
                finally:
                    if not isinstance(fetch.result, Batch):
                        self._disconnect()  # the next fetch resumes after self.version
        finally:
            if self.closed:
                self.close()
            fetch.done.set()

    async def _read_batch(self) -> Batch | None:
        events: list[Event] = []
        pause = 0.01
        while not self.closed:
            if (stream := self._stream) is None:
                await self._connect()  # its first message has no events
                continue
            try:
                message = decode(await stream.response.readline())
            except (NetworkError, Unavailable) as error:
                self._disconnect()
                if not self.closed:
                    log.warning("watch failed at %s, and resumes: %s", stream.target, error)
                    self._transport.route.pool.avoid(stream.target)
                # A proxy that cuts every stream must not cause a busy loop.
                await self._transport.runtime.wait(pause, self._closed)
                events, pause = [], min(2 * pause, MAX_PAUSE_SECONDS)
                continue
            if self._transport.clusters.differs(stream.cluster):
                self._disconnect()  # a primary that is cut off would never end the stream
                events = []
                continue
            events += map(event_of, message["events"])
            if version := int(message["version"]):  # otherwise the batch continues
                self._transport.clusters.note_version(self.cluster, version)
                if events:
                    return Batch(events, version, position_of(self.cluster, version))
                self._streamed = version
        return None

    async def _connect(self) -> Answer:
        transport = self._transport
        request = {"span": self._span.to_json(), "after": str(self.version)}
        call = Call(
            transport.route,
            "watch",
            request,
            transport.timeout,
            stream=self._closed,
            cluster=self.cluster,
        )
        stream = self._stream = await call.run()
        self.cluster = self.cluster or stream.cluster
        transport.clusters.note_version(self.cluster, int(stream.fields["version"]))
        stream.connection.stall, stream.connection.deadline = _SILENCE_SECONDS, math.inf
        return stream

    def _disconnect(self) -> None:
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.connection.close()

    def _check_fork(self) -> None:
        if self._pid != os.getpid():
            self._disconnect()
            self._closed.waiters.clear()
            self._progress.after_fork()
            self._pid, self._reading, self._fetch = os.getpid(), threading.Lock(), None

    def close(self) -> None:
        self._check_fork()
        self._closed.set()
        self._transport.on_close.discard(self.close)
        if self._reading.acquire(blocking=False):
            try:
                self._disconnect()
            finally:
                self._reading.release()
        elif (stream := self._stream) is not None:
            stream.connection.interrupt()
