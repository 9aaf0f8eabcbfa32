"""Watches, which resume on another node after a failure."""

import contextlib
import json
import socket
import threading
import time
from collections.abc import Callable

from ._errors import Unavailable, from_json
from ._transport import NETWORK_ERRORS, Exchange, Transport
from ._types import Batch, Event, Json, Span, event_of

# A node sends a message every 5 seconds.
_SILENCE_SECONDS = 12.0


class Watch:
    """An iterator over batches of changes; see Client.watch.

    One thread may iterate, and any thread may close it, which ends the iteration.
    """

    def __init__(
        self, transport: Transport, span: Span, after: int, on_end: Callable[["Watch"], None]
    ) -> None:
        self._transport = transport
        self._span = span
        self._on_end = on_end
        self._closed = False
        self._iterating = threading.Lock()
        #: All changes up to this version have been returned. A new watch can resume after it.
        self.version = after
        self._exchange: Exchange | None = None
        self._first: Json | None = self._connect(transport.timeout)
        self.version = after or int(self._first["version"])

    def __iter__(self) -> "Watch":
        return self

    def __next__(self) -> Batch:
        with self._iterating:
            try:
                batch = self._next()
            except BaseException:
                self._disconnect()  # the next call resumes after self.version
                if not self._closed:
                    raise
                batch = None
            if batch is None:
                self._disconnect()
                raise StopIteration
            return batch

    def close(self) -> None:
        """End the watch."""
        self._closed = True
        self._on_end(self)
        if (exchange := self._exchange) is not None:
            with contextlib.suppress(OSError):  # wakes the thread that reads
                socket.socket.shutdown(exchange.socket, socket.SHUT_RDWR)
        if self._iterating.acquire(blocking=False):
            self._disconnect()
            self._iterating.release()

    def __enter__(self) -> "Watch":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _connect(self, timeout: float) -> Json:
        request = {"span": self._span.to_json(), "after": str(self.version)}
        first, self._exchange = self._transport.stream("watch", request, timeout)
        self._exchange.socket.settimeout(_SILENCE_SECONDS)
        return first

    def _disconnect(self) -> None:
        exchange, self._exchange = self._exchange, None
        if exchange is not None:
            exchange.response.close()
            exchange.connection.close()

    def _receive(self, exchange: Exchange) -> Json | None:
        """Return the next message, or None if the watch must resume elsewhere."""
        with contextlib.suppress(*NETWORK_ERRORS, Unavailable):
            message: Json = json.loads(exchange.response.readline())
            if "error" in message:
                raise from_json(message["error"])
            return message
        if not self._closed:
            self._transport.avoid(exchange.endpoint)
        self._disconnect()
        return None

    def _next(self) -> Batch | None:
        events: list[Event] = []
        while not self._closed:
            message, self._first = self._first, None
            if self._exchange is None:
                events, message = [], self._connect(self._transport.timeout)
            elif message is None and (message := self._receive(self._exchange)) is None:
                time.sleep(0.01)  # or a proxy that cuts every stream would cause a busy loop
                continue
            events += map(event_of, message["events"])
            if version := int(message["version"]):  # otherwise the batch continues
                self.version = version
                if events:
                    return Batch(events, version)
        return None
