"""Watches, which resume on another node after a failure."""

import functools
import math
import os
import threading
import weakref
from typing import Any

from ._call import MAX_PAUSE_SECONDS, Answer, Call, decode
from ._connection import NetworkError
from ._errors import InvalidArgument, Unavailable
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
        self.version, self.cluster = after, cluster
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
        feed.version = after or int(stream.fields["version"])
        transport.on_close.add(feed.close)
        if transport.closed.is_set:
            feed.close()
        return feed

    @property
    def closed(self) -> bool:
        return self._closed.is_set

    async def next(self, timeout: float | None, *stop: Flag) -> Batch | None:
        self._check_fork()
        runtime = self._transport.runtime
        if self.closed:
            await idle(runtime)
        while not self.closed:
            fetch = self._fetch = self._fetch or _Fetch()
            if not fetch.claimed.locked():
                # In the background, no signal handler can interrupt the reading of a message.
                runtime.spawn(functools.partial(self._run, fetch), "watch")
            await runtime.wait(timeout, fetch.done, self._closed, *stop)
            if not fetch.done.is_set or self.closed:
                break
            if self._fetch is fetch:
                if isinstance(result := fetch.result, Batch):
                    self.version, self._fetch = result.version, None
                    return result
                self._fetch = None
                if result is not None:
                    raise result
        return None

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
                self.version = version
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
