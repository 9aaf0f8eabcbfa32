"""The endpoints, their addresses, and the idle connections to them.

Once cancelled calls have waited for 0.1 s in all, and the node has answered no other call
meanwhile, the next call goes to another node.
"""

import ipaddress
import math
import os
import random
import socket
import threading
from collections.abc import Container, Sequence
from dataclasses import dataclass, field
from urllib.parse import urlsplit

from . import _clock
from ._clusters import differ
from ._connection import Address, Connection
from ._errors import InvalidArgument
from ._runtime import Flag

MAX_CONNECTIONS = 128
# Many load balancers forget a connection after a minute.
_MAX_IDLE_SECONDS = 50.0
_LOOKUP_INTERVAL_SECONDS = 0.2
# After cancelled calls have waited this long for a target in vain, it counts as failed.
_SILENT_SECONDS = 0.1
# After this long, so do its idle connections.
_BROKEN_SECONDS = 1.0
_USUAL_API_PORT = 7241

# Unlike the module's functions, this is independent of the application's seed, and of forks.
jitter = random.SystemRandom().random


@dataclass(eq=False)
class Target:
    """One address of an endpoint. It has none until the name has been looked up."""

    endpoint: "Endpoint"
    address: Address | None
    # When it last failed. The random start spreads clients over the targets.
    failed: float = field(default_factory=lambda: -jitter())
    # When it last refused a batch.
    refused_batch: float = -math.inf
    # When it last answered a call.
    answered: float = -math.inf
    # How long cancelled calls have waited for it since then, and up to when that is counted.
    silence: float = 0.0
    silent_until: float = -math.inf

    def note_answer(self) -> None:
        self.answered, self.silence = _clock.now(), 0.0

    def __str__(self) -> str:
        if self.address is None or self.address[1][0] == self.endpoint.host:
            return self.endpoint.authority
        return f"{self.endpoint.authority} ({self.address[1][0]})"


class Endpoint:
    def __init__(self, text: str, tls: bool) -> None:
        try:
            url = urlsplit(text if "://" in text else f"{'https' if tls else 'http'}://{text}")
            self.tls = url.scheme == "https"
            self.host = (url.hostname or "").encode("idna").decode()
            self._port = url.port or (443 if self.tls else 80)
        except ValueError as error:
            raise InvalidArgument(f"the endpoint {text!r} is not HOST:PORT: {error}") from None
        if url.scheme not in ("http", "https") or not self.host or url.path.strip("/"):
            raise InvalidArgument(f"the endpoint {text!r} is not HOST:PORT or a URL without a path")
        if tls and not self.tls:
            raise InvalidArgument(f"the endpoint {text!r} has no TLS for credentials: use https://")
        self.authority = f"[{self.host}]" if ":" in self.host else self.host
        self.hint = ""  # for errors, if nothing has ever answered there
        if not url.port:
            self.hint = (
                f"; the endpoint has no port, which means {self._port}: "
                f"add that of the node's --api, as in {self.authority}:{_USUAL_API_PORT}"
            )
        if self._port != (443 if self.tls else 80):
            self.authority += f":{self._port}"
        self.targets = [Target(self, None)]
        self.lookup_error = "the lookup timed out"
        self._lookup = (Flag(), -math.inf, 0)  # its end, its start, and its process
        try:
            ipaddress.ip_address(self.host)
        except ValueError:
            self.is_name = True
        else:
            self.is_name = False
            self._resolve(Flag())

    def look_up(self) -> Flag:
        """Refresh the targets. This takes a thread, because getaddrinfo has no timeout."""
        done, began, pid = self._lookup
        age = _clock.now() - began
        if pid != os.getpid() or age > (_LOOKUP_INTERVAL_SECONDS if done.is_set else 10):
            done = Flag()
            self._lookup = (done, _clock.now(), os.getpid())
            try:
                threading.Thread(target=self._resolve, args=[done], daemon=True).start()
            except RuntimeError:  # the interpreter is shutting down
                self._resolve(done)
        return done

    def _resolve(self, done: Flag) -> None:
        try:
            found = socket.getaddrinfo(self.host, self._port, 0, socket.SOCK_STREAM)
            known = {target.address: target for target in self.targets}
            addresses = {(entry[0], entry[4]) for entry in found}
            self.targets = [known.get(a) or Target(self, a) for a in addresses] or self.targets
        except OSError as error:  # the known addresses stay in use
            self.lookup_error = str(error)
        finally:
            done.set()


# A connection, and when it expires.
_Idle = tuple[Connection, float]


def _pop(connections: list[_Idle]) -> _Idle | None:
    try:
        return connections.pop()
    except IndexError:
        return None


def _close_all(connections: list[_Idle]) -> None:
    while idle := _pop(connections):
        idle[0].close()


class Pool:
    """All calls use one target until it fails, and then the one that failed least recently."""

    def __init__(self, endpoints: Sequence[Endpoint]) -> None:
        self._endpoints = endpoints
        self._current: Target | None = None
        self._idle: dict[Target, list[_Idle]] = {}  # oldest first
        self._pid = os.getpid()

    def targets(self) -> list[Target]:
        return [target for endpoint in self._endpoints for target in endpoint.targets]

    def failed_since(self, when: float) -> bool:
        return any(target.failed >= max(when, 0) for target in self.targets())

    def choose(self, tried: Container[Target]) -> Target:
        if self._pid != os.getpid():
            self.clear()
            for target in self.targets():
                if target.failed < 0:
                    target.failed = -jitter()  # or all workers would use their parent's node
            self._current, self._pid = None, os.getpid()
        current = self._current
        if current is not None and current not in tried and current in current.endpoint.targets:
            return current
        return min(self.targets(), key=lambda target: (target in tried, target.failed))

    def avoid(self, target: Target, broken: bool = True) -> None:
        """Note a failure. What has broken one connection has probably broken the idle ones too."""
        target.failed = _clock.now()
        if self._current is target:
            self._current = None
        if broken:
            _close_all(self._idle.pop(target, []))

    def note_cancelled(self, target: Target, began: float) -> None:
        """Note an attempt whose caller has stopped waiting.

        If all callers do so before their attempts are overdue, nothing else reveals a frozen node.
        An answer to any other call shows that only this one was slow.
        """
        if target.answered < began:
            now = _clock.now()
            target.silence += now - max(began, target.silent_until)
            target.silent_until = now
            if target.silence >= _SILENT_SECONDS:
                self.avoid(target, broken=target.silence >= _BROKEN_SECONDS)

    def take(self, target: Target, cluster: str) -> Connection | None:
        """Return an idle connection, but none on which a replaced cluster may still answer."""
        while idle := _pop(self._idle.get(target, [])):
            connection, expires = idle
            current = _clock.now() < expires and not differ(connection.cluster, cluster)
            if current and not connection.readable():
                return connection
            connection.close()
        return None

    def put(self, target: Target, connection: Connection, reusable: bool) -> None:
        """Note an answer, and keep or close its connection."""
        current = self._current
        if current is None or current not in current.endpoint.targets:
            self._current = target
        now, kept = _clock.now(), self._idle.setdefault(target, [])
        if reusable and len(kept) < MAX_CONNECTIONS:
            kept.append((connection, now + _MAX_IDLE_SECONDS))
        else:
            connection.close()
        if self._idle.get(target) is not kept:  # another thread has just dropped the list
            _close_all(kept)
        for other, idle in self._idle.copy().items():
            if other is not target and all(expires < now for _, expires in idle[-1:]):
                _close_all(self._idle.pop(other, []))

    def clear(self) -> None:
        for target in self._idle.copy():
            _close_all(self._idle.pop(target, []))
