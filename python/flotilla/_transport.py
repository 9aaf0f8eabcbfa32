"""HTTP calls, with pooled connections and failover between endpoints."""

import http.client
import json
import os
import random
import socket
import ssl
import threading
import time
import uuid
from collections.abc import Sequence
from dataclasses import dataclass
from urllib.parse import urlsplit

from ._errors import (
    ConditionFailed,
    Conflict,
    Error,
    InvalidArgument,
    OutcomeUnknown,
    RequestAborted,
    SessionEnded,
    TooLarge,
    Unauthenticated,
    Unavailable,
    from_json,
)
from ._types import Json

# How long the first attempt of a call waits for a node. It doubles when it was not enough.
_ATTEMPT_SECONDS = 3.0
_MAX_PAUSE_SECONDS = 0.5
_MAX_IDLE_CONNECTIONS = 64
_MAX_REQUEST_BYTES = 32 << 20
# How old the version that dates a request ID may be.
_VERSION_SECONDS = 5.0
# A leader recognizes a single-use ID from memory for this long, and later only from disk.
_SINGLE_USE_VERSION_SECONDS = 1.0
# With less time than this, a new attempt would probably have an unknown outcome.
_MIN_RETRY_SECONDS = 0.1

_TRANSIENT = {"UNAVAILABLE", "OVERLOADED", "OUTCOME_UNKNOWN"}
# The answers that hold for every call with a request ID.
_FINAL = (Conflict, ConditionFailed, SessionEnded, RequestAborted)

NETWORK_ERRORS = (OSError, http.client.HTTPException, json.JSONDecodeError, UnicodeDecodeError)


@dataclass(frozen=True)
class _Endpoint:
    host: str
    port: int
    tls: bool

    @classmethod
    def parse(cls, text: str, tls: bool) -> "_Endpoint":
        url = urlsplit(text if "://" in text else f"{'https' if tls else 'http'}://{text}")
        if url.scheme not in ("http", "https") or not url.hostname or url.path.strip("/"):
            raise InvalidArgument(f"the endpoint {text!r} is not HOST:PORT or a URL without a path")
        if tls and url.scheme == "http":
            raise InvalidArgument(f"the endpoint {text!r} has no TLS for credentials: use https://")
        secure = url.scheme == "https"
        return cls(url.hostname, url.port or (443 if secure else 80), secure)


@dataclass
class Exchange:
    """A successful response, of which only the header has been read."""

    endpoint: _Endpoint
    connection: http.client.HTTPConnection
    socket: socket.socket
    response: http.client.HTTPResponse


class _NoAnswer(Exception):
    """A response is not from a node, but from a proxy or another server."""


def _until(deadline: float) -> float:
    return max(round(deadline - time.monotonic(), 2), 0.01)


class Transport:
    """Sends calls until a node answers them. It is safe for concurrent use."""

    def __init__(
        self, endpoints: Sequence[str], tls: ssl.SSLContext | None, token: str, timeout: float
    ) -> None:
        self.timeout = timeout
        self._endpoints = [_Endpoint.parse(e, tls is not None or bool(token)) for e in endpoints]
        if tls is None and any(e.tls for e in self._endpoints):
            tls = ssl.create_default_context()
        self._tls = tls
        self._headers = {"Content-Type": "application/json"}
        if token:
            self._headers["Authorization"] = f"Bearer {token}"
        self._lock = threading.Lock()
        self._current = random.randrange(len(self._endpoints))
        self._idle: list[tuple[_Endpoint, http.client.HTTPConnection]] = []
        self._pid = os.getpid()
        self._version = ("0", -_VERSION_SECONDS)  # a recent one, and when it was requested
        self._single_use = False  # the cluster supports single-use request IDs
        self.closed = False

    def close(self) -> None:
        with self._lock:
            self.closed = True
            idle, self._idle = self._idle, []
        for _, connection in idle:
            connection.close()

    def read(self, request: Json) -> Json:
        asked = time.monotonic()
        response = self.call("read", request)
        if not request.get("snapshot") and not request.get("cursor"):
            self._version = (response["snapshot"], asked)
        return response

    def commit(self, request: Json) -> int:
        """Commit under a new request ID, and return the version."""
        if not request.get("writes"):
            return int(self.call("commit", request)["version"])
        max_age = _SINGLE_USE_VERSION_SECONDS if self._single_use else _VERSION_SECONDS
        if time.monotonic() - self._version[1] >= max_age:
            self.read({})
        issued, pause = self._version[0], 0.0
        deadline = time.monotonic() + self.timeout
        while True:
            asked = time.monotonic()
            attempt = {**request, "request_id": uuid.uuid4().hex, "issued": issued}
            if self._single_use:
                attempt["single_use_id"] = True
            try:
                response = self.call("commit", attempt, writes=True, timeout=_until(deadline))
            except RequestAborted:
                if time.monotonic() + pause + _MIN_RETRY_SECONDS >= deadline:
                    raise
            else:
                self._version = (response["version"], asked)
                return int(response["version"])
            time.sleep(pause)  # the node's clock may be behind that of a new leader
            pause = min(2 * pause + 0.005, _MAX_PAUSE_SECONDS)
            issued = self.call("read", {}, timeout=_until(deadline))["snapshot"]
            self._version = (issued, asked)

    def call(
        self,
        path: str,
        request: Json,
        *,
        writes: bool = False,
        timeout: float | None = None,
        attempt: float = _ATTEMPT_SECONDS,
    ) -> Json:
        """Send a request, which must be safe to send again, and return the response."""
        return self._retry(path, request, writes, timeout or self.timeout, attempt, False)[0]

    def stream(self, path: str, request: Json, timeout: float) -> tuple[Json, Exchange]:
        """Start a call with several responses. Return the first, and the source of the others."""
        return self._retry(path, request, False, timeout, _ATTEMPT_SECONDS, True)

    def avoid(self, endpoint: _Endpoint) -> None:
        """Move on from an endpoint that has failed, unless another thread has done so."""
        with self._lock:
            if self._endpoints[self._current] == endpoint:
                self._current = (self._current + 1) % len(self._endpoints)

    def _retry(
        self, path: str, request: Json, writes: bool, timeout: float, attempt: float, streams: bool
    ) -> tuple[Json, Exchange]:
        body = json.dumps(request, separators=(",", ":")).encode()
        if len(body) > _MAX_REQUEST_BYTES:  # the node would hang up before the body is sent
            raise TooLarge(f"the request has {len(body)} bytes in JSON, the limit is 32 MiB")
        deadline = time.monotonic() + timeout
        in_doubt, failures = False, 0
        while True:
            began = time.monotonic()
            seconds = max(min(attempt, deadline - began), 0.01)
            endpoint, connection = self._connection()
            sent = False
            try:
                if self.closed:
                    connection.close()
                    raise InvalidArgument("the client is closed")
                connection.timeout = seconds
                if connection.sock is None:
                    connection.connect()
                sent = True
                return self._exchange(endpoint, connection, path, body, seconds, streams)
            except Error as error:
                if error.code not in _TRANSIENT:
                    if in_doubt and not isinstance(error, (*_FINAL, OutcomeUnknown)):
                        raise OutcomeUnknown(f"an attempt got no answer, then: {error}") from error
                    raise
                cause: Exception = error
            except (*NETWORK_ERRORS, _NoAnswer) as error:
                connection.close()
                if isinstance(error, ssl.SSLCertVerificationError) and not in_doubt:
                    raise Unauthenticated(
                        f"cannot verify {endpoint.host}: pass the cluster's ca_file: {error}"
                    ) from error
                cause = error
            except BaseException:
                connection.close()
                raise
            # Even a refused request may be applied, if a proxy has duplicated it.
            in_doubt = in_doubt or (writes and sent)
            self.avoid(endpoint)
            failures += 1
            if failures % len(self._endpoints) == 0:  # all have failed
                if time.monotonic() - began > attempt * 0.8:
                    attempt *= 2
                pause = min(0.01 * failures, _MAX_PAUSE_SECONDS, deadline - time.monotonic())
                time.sleep(max(pause, 0) * random.uniform(0.5, 1))
            if time.monotonic() >= deadline:
                kind = OutcomeUnknown if in_doubt else Unavailable
                raise kind(
                    f"no answer within {timeout:g} s; last error, from "
                    f"{endpoint.host}:{endpoint.port}: {cause}"
                ) from cause

    def _connection(self) -> tuple[_Endpoint, http.client.HTTPConnection]:
        with self._lock:
            endpoint = self._endpoints[self._current]
            forked, self._pid = self._pid != os.getpid(), os.getpid()
            while self._idle:
                to, connection = self._idle.pop()
                if to == endpoint and not forked:
                    return endpoint, connection
                connection.close()
        if endpoint.tls:
            secure = http.client.HTTPSConnection(endpoint.host, endpoint.port, context=self._tls)
            return endpoint, secure
        return endpoint, http.client.HTTPConnection(endpoint.host, endpoint.port)

    def _exchange(
        self,
        endpoint: _Endpoint,
        connection: http.client.HTTPConnection,
        path: str,
        body: bytes,
        seconds: float,
        streams: bool,
    ) -> tuple[Json, Exchange]:
        sock = connection.sock
        sock.settimeout(seconds)
        query = "" if streams else f"?timeout={seconds * 1000:.0f}ms"
        connection.request("POST", f"/v1/{path}{query}", body, self._headers)
        response = connection.getresponse()
        streams = streams and response.status == 200
        data = response.readline() if streams else response.read()
        fields = json.loads(data) if "json" in response.getheader("Content-Type", "") else None
        error = fields.get("error") if isinstance(fields, dict) else None
        failed = isinstance(error, dict) and "maybe_applied" in error
        if not isinstance(fields, dict) or (response.status != 200 and not failed):
            raise _NoAnswer(f"HTTP {response.status} {data[:100]!r}; is this a node's --api port?")
        if not streams:
            self._release(endpoint, connection)
        if failed:
            raise from_json(fields["error"])
        if not streams:
            self._single_use = response.getheader("Flotilla-Single-Use-Ids") == "true"
        return fields, Exchange(endpoint, connection, sock, response)

    def _release(self, endpoint: _Endpoint, connection: http.client.HTTPConnection) -> None:
        with self._lock:
            if not self.closed and len(self._idle) < _MAX_IDLE_CONNECTIONS:
                self._idle.append((endpoint, connection))
                return
        connection.close()
