"""Sessions, and the thread that keeps one alive."""

import threading
import time
from collections.abc import Callable

from ._errors import Error, Unavailable
from ._transport import Transport

# The clocks of the client and of a node may each run 2.5% fast or slow.
_TRUSTED_SHARE = 0.95
# Bounds how long it takes to notice that someone else has ended the session.
_MAX_INTERVAL_SECONDS = 5.0
_MAX_ATTEMPT_SECONDS = 3.0


class Session:
    """A live process; see Client.session. Keys that are put with it are deleted when it ends.

    A paused process may notice the end too late. A write is safe from that if its transaction also
    puts a key with the session, because that fails with SessionEnded.
    """

    def __init__(
        self, transport: Transport, ttl_ms: int, name: str, on_end: Callable[["Session"], None]
    ) -> None:
        self._transport = transport
        self._ttl = ttl_ms / 1000
        self._on_end = on_end
        created = transport.call("create-session", {"ttl_ms": ttl_ms, "name": name})
        self.id = int(created["session"])
        self._until = 0.0
        self._keep_alive(transport.timeout)  # the creation may have taken most of the TTL
        self._ended = threading.Event()
        threading.Thread(target=self._run, name=f"flotilla session {self.id}", daemon=True).start()

    @property
    def alive(self) -> bool:
        """False once the session has ended, or may have."""
        return not self._ended.is_set() and time.monotonic() < self._until

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until the session has ended or may have, and return whether that is so."""
        return self._ended.wait(timeout)

    def close(self) -> None:
        """End the session, and delete its keys. If that fails, it ends after its TTL."""
        self._stop()
        if not self._transport.closed:
            self._transport.call("end-session", {"session": str(self.id)}, writes=True)

    def __enter__(self) -> "Session":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _stop(self) -> None:
        self._ended.set()
        self._on_end(self)

    def _keep_alive(self, timeout: float) -> None:
        asked = time.monotonic()
        attempt = min(self._ttl / 5, _MAX_ATTEMPT_SECONDS)  # leaves time for the other nodes
        request = {"session": str(self.id)}
        self._transport.call("keep-alive", request, timeout=timeout, attempt=attempt)
        self._until = asked + self._ttl * _TRUSTED_SHARE

    def _run(self) -> None:
        try:
            while not self._ended.wait(self._pause()):
                left = self._until - time.monotonic()
                if left <= 0:
                    raise Unavailable("no keep-alive was acknowledged within the TTL")
                self._keep_alive(left)
        except Error:
            pass
        finally:
            self._stop()

    def _pause(self) -> float:
        due = self._until - self._ttl * 2 / 3 - time.monotonic()
        return min(max(due, 0), _MAX_INTERVAL_SECONDS)
