"""What a view and a read-only transaction send, to a node that is only a script."""

import asyncio
import http.server
import json
import threading
from base64 import b64decode
from collections.abc import Iterator
from typing import Any

import pytest
from helpers import WAIT_SECONDS

from flotilla import AsyncClient, AsyncReader, Client, Transaction, _clock


class ScriptedNode(http.server.ThreadingHTTPServer):
    """Records each read's key, whether it begins a view, and its view token."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.reads: set[tuple[bytes, bool, str]] = set()
        self.batches = self.conflicts = 0

    def read(self, request: dict[str, Any], begins_view: bool) -> dict[str, object]:
        self.reads.add((b64decode(request["keys"][0]), begins_view, request.get("view_token", "")))
        page: dict[str, object] = {"rows": [], "snapshot": "7", "cursor": ""}
        return {**page, "view_token": "token"} if begins_view else page


class Handler(http.server.BaseHTTPRequestHandler):
    server: ScriptedNode

    def do_POST(self) -> None:
        node, status = self.server, 200
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        views = self.headers.get("Flotilla-View-Calls", "").split(",")
        response: dict[str, object] = {"version": "7"}
        if self.path.startswith("/v1/batch"):
            node.batches += 1
            calls = enumerate(request["calls"])
            response = {
                "results": [
                    {"index": i, "read": node.read(call["read"], str(i) in views)}
                    for i, call in calls
                ]
            }
        elif self.path.startswith("/v1/read"):
            response = node.read(request, "0" in views)
        elif node.conflicts:
            node.conflicts, status = node.conflicts - 1, 409
            error = {"code": "CONFLICT", "message": "", "retry_token": "t", "snapshot": "7"}
            response = {"error": {**error, "maybe_applied": False, "condition": 0}}
        self.send_response_only(status)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(response).encode() + b"\n")


@pytest.fixture
def node() -> Iterator[ScriptedNode]:
    with ScriptedNode() as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield server
        server.shutdown()


def test_only_the_first_read_of_a_view_begins_one(node: ScriptedNode) -> None:
    async def read(view: AsyncReader) -> None:
        await view.get("first")
        await view.get("later")

    async def main() -> None:
        async with AsyncClient(node.address, timeout=WAIT_SECONDS) as db:
            await db.view(read)
            await asyncio.gather(db.get("plain"), db.get("plain"), db.view(read), db.view(read))

    asyncio.run(main())
    assert node.batches
    assert node.reads == {(b"first", True, ""), (b"later", False, "token"), (b"plain", False, "")}


def test_a_read_of_several_requests_begins_a_view(node: ScriptedNode) -> None:
    with Client(node.address, timeout=WAIT_SECONDS) as db:
        db.get_many(f"few{i}" for i in range(10_000))
        db.get_many(f"many{i}" for i in range(10_001))
    assert node.reads == {
        (b"few0", False, ""),
        (b"many0", True, ""),
        (b"many10000", False, "token"),
    }


def test_a_read_only_transaction_outlasts_its_timeout(
    node: ScriptedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    def slow(tx: Transaction) -> None:
        tx.get("a")
        tx.get("b")
        now = _clock.now
        monkeypatch.setattr(_clock, "now", lambda: now() + 2 * WAIT_SECONDS)

    node.conflicts = 3
    with Client(node.address, timeout=WAIT_SECONDS) as db:
        db.transact(slow)
    assert not node.conflicts
