"""Clusters, and proxies that break on purpose."""

import base64
import contextlib
import http.client
import http.server
import json
import os
import re
import signal
import socket
import subprocess
import tempfile
import threading
import time
import traceback
from collections.abc import Callable
from pathlib import Path

import flotilla

Connect = Callable[..., flotilla.Client]

# A node refuses variables that it does not know.
BIN = Path(os.environ.pop("FLOTILLA_BIN_DIR"))
FIRST_PORT = int(os.environ.pop("FLOTILLA_TEST_PORT"))
WAIT_SECONDS = 60
NEVER = 10 * WAIT_SECONDS


class Cluster:
    """Nodes on loopback, with the ports from first on."""

    def __init__(self, nodes: int, first: int, secure: bool = False) -> None:
        self.temporary = tempfile.TemporaryDirectory()
        self.dir = Path(self.temporary.name)
        self.native, self.http, self.api = (
            [f"127.0.0.1:{first + 10 * kind + i}" for i in range(nodes)] for kind in range(3)
        )
        self.certs = ["--certs", str(self.dir / "certs")] if secure else []
        if secure:
            for what in (["create-ca"], ["node", "127.0.0.1"], ["client", "root"]):
                self.run("cert", *what)
        self.processes = [self.spawn(i) for i in range(nodes)]
        self.run("health", "--wait", "60s", "--endpoints", self.native[0])
        while f"{nodes} of {nodes}" not in self.run("status", "--endpoints", self.native[0]):
            if any(process.poll() is not None for process in self.processes):
                self.close()
                raise RuntimeError(f"a node has exited: are the ports from {first} on free?")
            time.sleep(0.05)
        self.await_health()

    def run(self, *args: str) -> str:
        command = [str(BIN / "flotilla"), *args, *self.certs]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout

    def spawn(self, i: int) -> "subprocess.Popen[bytes]":
        flags = ["--listen", self.native[i], "--http", self.http[i], "--api", self.api[i]]
        flags += ["--data", str(self.dir / str(i)), *self.certs]
        flags += ["--join", self.native[0]] if i else ["--init"]
        quiet = subprocess.DEVNULL
        return subprocess.Popen(
            [BIN / "flotilla-node", "start", *flags], stdout=quiet, stderr=quiet
        )

    def await_health(self) -> None:
        self.run("health", "--wait", "60s", "--endpoints", ",".join(self.native))

    def kill(self, i: int) -> None:
        self.processes[i].kill()
        self.processes[i].wait()

    def close(self) -> None:
        for i in range(len(self.processes)):
            self.kill(i)
        self.temporary.cleanup()


class Proxy(http.server.ThreadingHTTPServer):
    """Forwards calls to a node, records their paths, and loses the responses that lose selects."""

    def __init__(self, node: str, lose: Callable[[str], bool] = lambda _: False) -> None:
        paths: list[str] = []
        proxy = self
        self.aborts = 0  # responses with REQUEST_ABORTED
        self.garbles = False  # cuts the requests short
        self.cluster: Callable[[bytes], str] | None = None  # of a response; each follows cluster 1

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                upstream = http.client.HTTPConnection(node)
                request = self.rfile.read(int(self.headers["Content-Length"]))
                request = request[:-1] if proxy.garbles else request
                locks = {"Flotilla-Lock-Calls": self.headers.get("Flotilla-Lock-Calls", "none")}
                upstream.request("POST", self.path, request, locks)
                response = upstream.getresponse()
                body = response.read()
                upstream.close()
                proxy.aborts += b"REQUEST_ABORTED" in body
                paths.append(self.path.split("?")[0])
                if not lose(paths[-1]):
                    self.send_response_only(response.status)
                    self.send_header("Content-Type", "application/json")
                    if value := response.getheader("Flotilla-Single-Use-Ids"):
                        self.send_header("Flotilla-Single-Use-Ids", value)
                    if proxy.cluster:
                        self.send_header("Flotilla-Cluster", proxy.cluster(body))
                        self.send_header("Flotilla-Predecessors", f"{1:016x}")
                    self.end_headers()
                    self.wfile.write(body)

        super().__init__(("127.0.0.1", 0), Handler)
        self.paths = paths
        self.address = f"127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, args=[0.01]).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()


def eventually(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def lock_rows(db: flotilla.Client, name: str) -> list[flotilla.Row]:
    """Return the ticket key of a lock or election, and its waiters."""
    return list(db.scan(start=f"{name}/line", end=f"{name}/line/{'9' * 19}"))


def waiters(db: flotilla.Client, name: str) -> list[flotilla.Row]:
    return [row for row in lock_rows(db, name) if not row.key.endswith(b"/line")]


def write_as_old_client(node: str, writes: dict[bytes, bytes | None], session: int = 0) -> None:
    """Put or delete keys like a client from which the node does not protect those of locks."""
    fields: list[dict[str, object]] = [
        {"key": base64.b64encode(key).decode()}
        | ({"delete": True} if value is None else {"put": base64.b64encode(value).decode()})
        | ({"session": str(session)} if session else {})
        for key, value in writes.items()
    ]
    with contextlib.closing(http.client.HTTPConnection(node)) as connection:
        headers = {"Content-Type": "application/json", "Flotilla-Lock-Calls": "0"}
        connection.request("POST", "/v1/commit", json.dumps({"writes": fields}), headers)
        with connection.getresponse() as response:
            assert response.status == 200, response.read()


def in_child(function: Callable[[], object]) -> None:
    if (child := os.fork()) == 0:
        signal.alarm(WAIT_SECONDS)
        try:
            function()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0


class Relay:
    """Forwards TCP connections to a node."""

    def __init__(self, node: str) -> None:
        self.connections = self.sent = self.received = 0
        self.forgotten = 0  # the traffic of this many first connections is dropped
        self.on_request: Callable[[bytes], object] = len
        self.on_response: Callable[[bytes], object] = len
        self.reply = b""  # replaces the node
        self.checks_cluster = True  # unlike an older node
        self._node = self._first = node  # for new connections
        self._heir = ""  # the node that appears to have taken over from the first
        self._predecessor = b""
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=512)
        self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
        self._sockets = [self._listener]
        self.port = self._listener.getsockname()[1]
        self.address = f"127.0.0.1:{self.port}"
        self._acceptor = threading.Thread(target=self._accept, daemon=True)
        self._acceptor.start()

    def freeze(self) -> None:
        self.forgotten = 1 << 30

    def point(self, node: str) -> None:
        """Forward new connections to another node."""
        self._node = node

    def move(self, node: str) -> None:
        """Break the connections, and forward new ones to another node."""
        self.point(node)
        for each in self._sockets[1:]:
            with contextlib.suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    def name_successor(self, node: str) -> None:
        """Make a node's responses say that its cluster has taken over from the first node's."""
        with contextlib.closing(http.client.HTTPConnection(self._first)) as connection:
            connection.request("GET", "/healthz")
            with connection.getresponse() as response:
                self._predecessor = response.headers["Flotilla-Cluster"].encode()
        self._heir, self.checks_cluster = node, False

    def close(self) -> None:
        for each in self._sockets:
            with contextlib.suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()
            self._acceptor.join()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                self._sockets.append(client := self._listener.accept()[0])
                host, port = self._node.split(":")
                heir = f"{host}:{port}" == self._heir
                self._sockets.append(node := socket.create_connection((host, int(port))))
                self.connections += 1
                for ends in (client, node, True), (node, client, False):
                    args = (*ends, self.connections, heir)
                    threading.Thread(target=self._copy, args=args, daemon=True).start()

    def _copy(
        self, source: socket.socket, target: socket.socket, up: bool, number: int, heir: bool
    ) -> None:
        with contextlib.suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 16):
                self.sent += up * len(data)
                self.received += (not up) * len(data)
                (self.on_request if up else self.on_response)(data)
                if up and not self.checks_cluster:
                    data = re.sub(rb"Flotilla-Follows: \w+\r\n", b"", data)
                if heir and not up:
                    named = b"Flotilla-Predecessors: %s\r\nFlotilla-Cluster:" % self._predecessor
                    data = data.replace(b"Flotilla-Cluster:", named)
                if up and self.reply:
                    source.sendall(self.reply)
                elif number > self.forgotten:
                    target.sendall(data)
            target.shutdown(socket.SHUT_WR)
