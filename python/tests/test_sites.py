"""The endpoint moves to a successor, whose clock has passed the first one's versions."""

import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from helpers import BIN, WAIT_SECONDS, Connect, Relay

import flotilla
from flotilla._connection import Connection
from flotilla._endpoints import Pool, Target
from flotilla.testing import Node


@pytest.fixture(scope="module")
def other() -> Iterator[str]:
    with Node(binary=BIN / "flotilla-node") as node:
        with flotilla.Client(node.endpoint) as db:
            db.put("site", "b")
        yield node.endpoint


@pytest.fixture
def relay(relay: Relay, other: str) -> Relay:
    relay.name_successor(other)
    return relay


def test_watch_stays_in_its_cluster(connect: Connect, relay: Relay, other: str) -> None:
    db = connect(relay.address)
    with db.watch("k") as watch:
        db.watch("k", after=watch.position).close()
        relay.move(other)
        connect(other).put("k", "new")
        with pytest.raises(flotilla.VersionTooOld):
            watch.next(WAIT_SECONDS)
    with pytest.raises(flotilla.VersionTooOld):
        db.watch("k", after_version=watch.version)
    with pytest.raises(flotilla.VersionTooOld):
        connect(other).watch("k", after=watch.position)
    db.watch("k", after_version=db.put("k", "newer")).close()


def test_snapshot_stays_in_its_cluster(connect: Connect, relay: Relay, other: str) -> None:
    db = connect(relay.address)
    db.put("k1", bytes(100_000))  # fills the first page
    version = db.put("k2", "")
    rows = db.scan("k")
    next(rows)
    relay.move(other)
    with pytest.raises(flotilla.VersionTooOld):
        next(rows)
    assert db.get("k1", snapshot=db.put("k1", "new")) == b"new"
    with pytest.raises(flotilla.VersionTooOld):
        db.get("k2", snapshot=version)


@pytest.mark.parametrize("reads_again", [False, True])
def test_transaction_runs_again(
    connect: Connect, relay: Relay, other: str, reads_again: bool
) -> None:
    db = connect(relay.address)
    db.put("site", "a")

    def copy(tx: flotilla.Transaction) -> None:
        if (site := tx.get("site")) == b"a":
            relay.move(other)
            (tx if reads_again else db).get("more")
        tx.put("copy", site or "")

    db.transact(copy)
    assert db.get("copy") == b"b"


def test_write_is_not_repeated_elsewhere(connect: Connect, relay: Relay, other: str) -> None:
    db = connect(relay.address)

    def lose_commit(data: bytes) -> None:
        if b'{"version"' in data:
            relay.on_response = len
            relay.move(other)

    relay.on_response = lose_commit
    with pytest.raises(flotilla.OutcomeUnknown):
        db.add("counter", 1)
    assert db.get("counter") is None


def test_lost_lock_ends_with_the_first_answer(
    connect: Connect, relay: Relay, other: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flotilla._session._MAX_INTERVAL_SECONDS", 3600)
    monkeypatch.setattr("flotilla._transport._RENEWAL_SECONDS", WAIT_SECONDS)
    db = connect(relay.address)
    lock = db.lock("lock", ttl=3600)
    relay.move(other)
    assert db.get("site") == b"b"
    assert not lock.alive


def hold(relay: Relay, path: bytes) -> tuple[threading.Event, threading.Event]:
    """Delay the next request for a path. Return the events of its arrival and of its release."""
    arrived, released = threading.Event(), threading.Event()

    def delay(data: bytes) -> None:
        if path in data:
            relay.on_request = len
            arrived.set()
            released.wait()

    relay.on_request = delay
    return arrived, released


def test_stuck_keep_alive_does_not_keep_a_lost_lock(
    connect: Connect, relay: Relay, other: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flotilla._session._MAX_INTERVAL_SECONDS", 0.05)
    monkeypatch.setattr("flotilla._session._MAX_OVERDUE_SECONDS", 3600)
    monkeypatch.setattr("flotilla._transport._RENEWAL_SECONDS", WAIT_SECONDS)
    db = connect(relay.address)
    lock = db.lock("lock", ttl=3600)
    arrived, released = hold(relay, b"/v1/keep-alive")
    assert arrived.wait(WAIT_SECONDS)
    relay.point(other)
    relay.forgotten = relay.connections
    assert db.get("site") == b"b"
    assert not lock.alive
    released.set()


def test_watch_leaves_a_cluster_that_still_serves(
    connect: Connect, relay: Relay, other: str, flotilla_db: flotilla.Client
) -> None:
    db = connect(relay.address)
    with db.watch("k") as watch:
        relay.point(other)
        assert db.get("site") == b"b"
        flotilla_db.put("k", "lost")
        with pytest.raises(flotilla.VersionTooOld):
            watch.next(WAIT_SECONDS)


def test_late_answer_of_the_old_cluster(
    connect: Connect, relay: Relay, other: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flotilla._call._OVERDUE_SECONDS", 3600)
    db = connect(relay.address, timeout=5 * WAIT_SECONDS)
    lost = db.put("site", "a")
    arrived, released = hold(relay, b"/v1/read")
    with ThreadPoolExecutor() as pool:
        late = pool.submit(db.get, "site")
        try:
            assert arrived.wait(WAIT_SECONDS)
            relay.point(other)
            assert db.get("site") == b"b"
        finally:
            released.set()
        assert late.result() == b"a"
    with pytest.raises(flotilla.VersionTooOld):
        db.watch("k", after_version=lost)
    assert db.get("site") == b"b"


def test_connection_that_is_pooled_after_the_switch(
    relay: Relay, other: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    put = Pool.put

    def switch_first(pool: Pool, target: Target, connection: Connection, reusable: bool) -> None:
        monkeypatch.setattr(Pool, "put", put)
        relay.point(other)
        with ThreadPoolExecutor() as thread:
            assert thread.submit(db.get, "site").result() == b"b"
        put(pool, target, connection, reusable)

    with flotilla.Client(relay.address) as db:
        db.put("site", "a")
        monkeypatch.setattr(Pool, "put", switch_first)
        assert db.get("site") == b"a"
        assert db.get("site") == b"b"


def test_connection_that_has_only_been_rate_limited(
    relay: Relay, other: str, flotilla_db: flotilla.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    flotilla_db.put("site", "a")
    with flotilla_db.watch("k") as watch:
        cluster = watch.position[:16].encode()
    body = b'{"error":{"code":"OVERLOADED","maybe_applied":false}}'
    replies = [
        b"HTTP/1.1 429 No\r\nFlotilla-Cluster: %s\r\nContent-Length: %d\r\n\r\n%s"
        % (cluster, len(body), body)
    ]
    relay.on_request = lambda _: setattr(relay, "reply", replies.pop() if replies else b"")
    put = Pool.put

    def switch_first(pool: Pool, target: Target, connection: Connection, reusable: bool) -> None:
        monkeypatch.setattr(Pool, "put", put)
        relay.point(other)
        with ThreadPoolExecutor() as thread:
            assert thread.submit(db.get, "site").result() == b"b"
        put(pool, target, connection, reusable)

    with flotilla.Client(relay.address) as db:
        monkeypatch.setattr(Pool, "put", switch_first)
        assert db.get("site") == b"b"


@pytest.mark.parametrize("noticed", [False, True])
def test_retry_token_stays_in_its_cluster(
    connect: Connect, relay: Relay, other: str, noticed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flotilla._transport._VERSION_SECONDS", 0)
    monkeypatch.setattr("flotilla._transport._SINGLE_USE_VERSION_SECONDS", 0)
    db = connect(relay.address)
    error = {"code": "CONFLICT", "message": "", "maybe_applied": False, "retry_token": "old"}
    body = json.dumps({"error": error})
    with db.watch("k") as watch:
        head = f"HTTP/1.1 409 Conflict\r\nFlotilla-Cluster: {watch.position[:16]}\r\n"

    def conflict(data: bytes) -> None:
        if b"/v1/commit" in data:
            relay.on_request = len
            relay.reply = f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode()

    def write(tx: flotilla.Transaction) -> None:
        if relay.reply:
            relay.reply = b""
            relay.move(other)
            if noticed:
                db.get("site")
        tx.put("blind", relay.address)

    relay.on_request = conflict
    db.transact(write)
    assert connect(other).get("blind") == relay.address.encode()


def test_observer_reports_an_earlier_term(connect: Connect, relay: Relay, other: str) -> None:
    with connect(other).election("e").campaign("b"):
        election = connect(relay.address).election("e")
        election.campaign("a")
        leaders = election.observe()
        assert next(leaders).value == b"a"
        relay.move(other)
        assert next(leaders).value == b"b"
