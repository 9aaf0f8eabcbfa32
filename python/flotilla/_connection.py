"""One connection, whose transfers last as long as they make progress."""

import contextlib
import errno
import http.client
import io
import os
import socket
import ssl
import sys
from collections.abc import Callable
from typing import Any, Protocol, TypeVar, cast

from . import _clock
from ._errors import Error, Unauthenticated, Unavailable
from ._runtime import Runtime, run

T = TypeVar("T")
# An address family, and an address of that family.
Address = tuple[int, tuple[Any, ...]]

_CHUNK_BYTES = 64 << 10
# A transfer that is at least this fast may outlast its call's timeout.
_MIN_BYTES_PER_SECOND = 16 << 10
# A load balancer may have a node with a better certificate, so one refusal is not enough.
_TLS_TRIES = 5


class NetworkError(Exception):
    """A request got no answer from a node."""


class Stalled(NetworkError):
    """A transfer has made no progress in time. The connection is still intact."""


class Refusal(NetworkError):
    """A server has turned a request away, and would do so again. Another server may accept it."""

    def __init__(
        self, kind: type[Error], message: str, of_client: bool = False, tries: int = _TLS_TRIES
    ) -> None:
        super().__init__(message)
        self.kind = kind
        self.of_client = of_client  # the other nodes would probably refuse too
        self.tries = tries  # how many refusals end a call


def _explain(error: OSError, opening: bool = False) -> Exception:
    if isinstance(error, ssl.SSLCertVerificationError):
        return Refusal(
            Unauthenticated,
            f"cannot verify the node's certificate: {error}; "
            "pass the cluster's ca_file, and use a name that the certificate lists",
        )
    reason = getattr(error, "reason", None) or ""
    if "ALERT" in reason and any(w in reason for w in ("CERTIFICATE", "_CA", "DENIED")):
        return Refusal(
            Unauthenticated,
            f"the client certificate was refused ({reason}): it is missing, revoked, expired "
            'or from another CA; issue one with "flotilla cert client"',
            of_client=True,
        )
    if opening and reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"):
        return Refusal(Unavailable, "the port has no TLS: connect without certificates or a token")
    if error.errno is None:
        return error  # not from the socket: a signal handler has raised it
    return NetworkError(str(error))


class Connection:
    """A non-blocking socket. It serves one call at a time, and belongs to no event loop."""

    socket: socket.socket

    def __init__(self, runtime: Runtime, tls: ssl.SSLContext | None) -> None:
        self._runtime = runtime
        self._received: bytes | NetworkError | None = None
        self.tls = tls
        self.intact = True  # no request was sent only in part
        self.cluster = ""  # the last to answer
        self.stall = 0.0  # how long a transfer may make no progress
        self.deadline = 0.0  # progress extends it

    async def open(self, address: Address, host: str) -> None:
        try:
            self.socket = socket.socket(address[0], socket.SOCK_STREAM)
            self.socket.setblocking(False)
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            # Megabytes in the kernel's buffer would hide the progress of an upload.
            with contextlib.suppress(AttributeError, OSError):
                self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, _CHUNK_BYTES)
            code = self.socket.connect_ex(address[1])
            if code in (errno.EINPROGRESS, errno.EWOULDBLOCK, errno.EINTR):
                await self._wait(write=True)
                code = self.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if code:
                raise OSError(code, os.strerror(code))
            if self.tls is not None:
                self.socket = self.tls.wrap_socket(
                    self.socket, server_hostname=host, do_handshake_on_connect=False
                )
                await self._retry(self.socket.do_handshake)
        except OSError as error:
            raise _explain(error, opening=True) from None

    def close(self) -> None:
        """Close the descriptor. This sends nothing, so it is harmless after a fork."""
        if hasattr(self, "socket"):
            self.socket.close()

    def interrupt(self) -> None:
        """Wake whoever is reading, and leave the closing to them."""
        with contextlib.suppress(OSError):
            socket.socket.shutdown(self.socket, socket.SHUT_RDWR)

    async def send(self, data: bytes) -> None:
        """Send all of the data. After an error, the server cannot have received all of it."""
        rest, self.intact = memoryview(data), False
        try:
            while rest:
                sent = await self._retry(self.socket.send, rest[:_CHUNK_BYTES])
                if not sent:  # gevent's TLS sockets report a full buffer this way
                    await self._wait(write=True)
                rest = rest[sent:]
                self.deadline += sent / _MIN_BYTES_PER_SECOND
            self.intact = True
        except OSError as error:
            raise _explain(error) from None

    def readable(self) -> bool:
        """Return whether receive would not wait. With TLS, the socket's readiness does not tell."""
        if self._received is None:
            try:
                self._received = self.socket.recv(_CHUNK_BYTES)
                self.deadline += len(self._received) / _MIN_BYTES_PER_SECOND
            except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
                return False
            except OSError as error:
                if not isinstance(explained := _explain(error), NetworkError):
                    raise
                self._received = explained
        return True

    async def receive(self) -> bytes:
        """Return the next bytes, or none at the end."""
        while self._received is None:
            if not self.readable():
                await self._wait(write=False)
        if isinstance(received := self._received, NetworkError):
            raise received
        self._received = None
        return received

    async def _retry(self, operation: Callable[..., T], *args: object) -> T:
        while True:
            try:
                return operation(*args)
            except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError) as error:
                write = not isinstance(error, ssl.SSLWantReadError)
            await self._wait(write)

    async def _wait(self, write: bool) -> None:
        seconds = min(self.stall, self.deadline - _clock.now())
        if not await self._runtime.select([self.socket], write, seconds):
            raise Stalled("the connection timed out")


class Response(Protocol):
    """An HTTP response that is being read. A body may be cut short, which makes it invalid JSON."""

    async def status(self) -> int:
        """Read the header, and return the status."""

    def header(self, name: str) -> str:
        """Return the header with a lowercase name, or an empty string."""

    async def read(self) -> bytes:
        """Read the whole body."""

    async def readline(self) -> bytes:
        """Read a line of the body."""

    def keeps_alive(self) -> bool:
        """Return whether the connection can serve another request, once the body is read."""


class _File:
    """Presents a connection to http.client. Unlike a BufferedReader, it has no lock."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._buffer = io.BytesIO()

    def makefile(self, _: str) -> "_File":
        return self

    def read(self, size: int = sys.maxsize) -> bytes:
        parts = [self._buffer.read(size)]
        while (size := size - len(parts[-1])) and self._fill():
            parts.append(self._buffer.read(size))
        return b"".join(parts)

    def readline(self, size: int) -> bytes:
        line = self._buffer.readline()
        while line[-1:] != b"\n" and not 0 <= size <= len(line) and self._fill():
            line += self._buffer.readline()
        return line

    def peek(self, _: int) -> bytes:
        start = self._buffer.tell()
        if line := self._buffer.readline():
            self._buffer.seek(start)
            return line
        return self.peek(1) if self._fill() else b""

    def close(self) -> None:
        """Leave the connection open, for the next call."""

    flush = close

    def _fill(self) -> bool:
        self._buffer = io.BytesIO(data := run(self._connection.receive()))
        return bool(data)


class BlockingResponse:
    """Implements Response with the standard library."""

    def __init__(self, connection: Connection) -> None:
        self._response = http.client.HTTPResponse(cast(socket.socket, _File(connection)))

    async def status(self) -> int:
        self._parse(self._response.begin)
        return self._response.status

    def header(self, name: str) -> str:
        return self._response.headers.get(name, "")

    async def read(self) -> bytes:
        return self._parse(self._response.read)

    async def readline(self) -> bytes:
        return self._parse(self._response.readline)

    def keeps_alive(self) -> bool:
        return not self._response.will_close

    @staticmethod
    def _parse(step: Callable[[], T]) -> T:
        try:
            return step()
        except (http.client.IncompleteRead, http.client.RemoteDisconnected) as error:
            raise NetworkError("the connection was closed before the response ended") from error
        except http.client.HTTPException as error:
            raise NetworkError(f"{error!r:.100}; is this a node's --api port?") from error
