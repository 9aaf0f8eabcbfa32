import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest
from helpers import WAIT_SECONDS, Connect, Relay, eventually

import flotilla
from flotilla._runtime import select_blocking
from flotilla.testing import Node


def test_one_dead_connection_drops_the_others(
    connect: Connect, relay: Relay, caplog: pytest.LogCaptureFixture
) -> None:
    db = connect(relay.address, timeout=8)
    relay.on_request = lambda _: eventually(lambda: relay.connections >= 16)
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(db.get, ["k"] * 16))
    relay.forgotten = relay.connections
    assert db.get("k") is None
    assert relay.address in caplog.text


def test_every_address_of_a_name_is_tried(
    connect: Connect, relay: Relay, flotilla_node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    ports, resolve = [relay.port], socket.getaddrinfo

    def look_up(host: str, port: int, *args: Any) -> list[Any]:
        chosen = ports if host == "localhost" else [port]
        return [entry for each in chosen for entry in resolve("127.0.0.1", each, *args)]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    db = connect("localhost:1", timeout=8)
    db.add("n", 1)
    with closing(Relay(flotilla_node.endpoint)) as other:
        ports.append(other.port)
        relay.freeze()
        db.add("n", 1)
        assert db.get("n") == b"2"


def test_a_short_timeout_leaves_time_for_another_node(connect: Connect, relay: Relay) -> None:
    relay.forgotten = 1
    assert connect(relay.address, timeout=3).get("k") is None


def test_a_slow_answer_counts_after_the_next_attempt_has_begun(
    connect: Connect, relay: Relay
) -> None:
    first, end = threading.Lock(), threading.Event()

    def delay(_: bytes) -> None:
        if first.acquire(blocking=False):
            eventually(lambda: relay.connections > 1)
        else:
            end.wait()

    relay.on_request = delay
    try:
        assert connect(relay.address, timeout=5).get("k") is None
    finally:
        end.set()


def test_transfers_that_make_progress_are_not_repeated(connect: Connect, relay: Relay) -> None:
    db, value = connect(relay.address, timeout=12), bytes(3 << 20)
    relay.on_request = relay.on_response = lambda data: time.sleep(len(data) / 1e6)
    db.put("k", value)
    assert db.get("k") == value
    assert max(relay.sent, relay.received) < 2 * len(value)


@pytest.mark.parametrize(
    ("status", "kind"),
    [(401, flotilla.Unauthenticated), (404, flotilla.Unavailable), (413, flotilla.TooLarge)],
)
def test_a_proxys_refusal_is_no_unknown_outcome(
    connect: Connect, relay: Relay, status: int, kind: type[flotilla.Error]
) -> None:
    db = connect(relay.address)
    db.get("k")
    relay.reply = b"HTTP/1.1 %d No\r\nContent-Length: 0\r\n\r\n" % status
    with pytest.raises(kind, match=str(status)):
        db.put("k", "v")
    assert relay.connections < 10


def test_a_timeout_in_the_middle_of_a_batch_loses_nothing(
    connect: Connect, relay: Relay, flotilla_db: flotilla.Client
) -> None:
    with connect(relay.address).watch("k") as watch:
        assert watch.next(timeout=0.01) is None
        relay.on_response = lambda _: time.sleep(0.005)
        flotilla_db.put("k", bytes(1 << 20))
        while (batch := watch.next(timeout=0.001)) is None:
            pass
        assert [event.value for event in batch.events] == [bytes(1 << 20)]
    assert watch.next() is None


def test_the_reason_for_the_end_of_a_session_is_logged(
    connect: Connect, relay: Relay, caplog: pytest.LogCaptureFixture
) -> None:
    session = connect(relay.address).session(1)
    relay.freeze()
    assert session.wait(WAIT_SECONDS)
    assert f"session {session.id:016x} has ended: no keep-alive" in caplog.text


@pytest.mark.parametrize(("status", "tries"), [(413, 1), (403, 1), (431, 1), (422, 3), (501, 3)])
def test_a_refused_request_is_hardly_repeated(
    connect: Connect, relay: Relay, status: int, tries: int
) -> None:
    relay.reply = b"HTTP/1.1 %d No\r\nContent-Length: 0\r\n\r\n" % status
    with pytest.raises(flotilla.Error, match=str(status)):
        connect(relay.address).get("k")
    assert relay.connections == tries


def node_error(status: int, code: bytes) -> bytes:
    body = b'{"error":{"code":"%s","maybe_applied":false}}' % code
    return b"HTTP/1.1 %d No\r\nContent-Length: %d\r\n\r\n%s" % (status, len(body), body)


def test_a_rate_limit_keeps_the_connections(connect: Connect, relay: Relay) -> None:
    db, replies = connect([relay.address] * 2), [node_error(429, b"OVERLOADED")] * 6
    db._transport.clusters.bound = True  # or it would survey the endpoints
    relay.on_request = lambda _: setattr(relay, "reply", replies.pop() if replies else b"")
    assert db.get("k") is None
    assert relay.connections == 2


def test_a_kept_connection_does_not_hide_an_earlier_attempt(connect: Connect, relay: Relay) -> None:
    replies = [node_error(403, b"PERMISSION_DENIED"), node_error(429, b"OVERLOADED")]
    relay.on_request = lambda r: setattr(relay, "reply", replies.pop() if b"/commit" in r else b"")
    with pytest.raises(flotilla.OutcomeUnknown):
        connect(relay.address).put("k", "")


def test_an_upload_waits_if_the_socket_takes_nothing(
    relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    send, steps = socket.socket.send, list[str]()

    def like_gevent(self: socket.socket, data: bytes) -> int:
        steps.append("send")
        return send(self, data) if steps.count("send") > 1 else 0

    def wait(*args: Any) -> bool:
        steps.append("wait")
        return select_blocking(*args)

    monkeypatch.setattr(socket.socket, "send", like_gevent)
    monkeypatch.setattr("flotilla._runtime.select_blocking", wait)
    with flotilla.Client(relay.address) as db:
        assert db.get("k") is None
    assert steps[steps.index("send") + 1] == "wait"
