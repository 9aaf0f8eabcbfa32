"""An endpoint leads to a cluster that has nothing to do with the client's."""

import threading
from collections.abc import Callable, Iterator
from contextlib import closing

import pytest
from helpers import BIN, NEVER, WAIT_SECONDS, Connect, Relay, eventually

import flotilla
from flotilla import Client
from flotilla.testing import Node


@pytest.fixture(scope="module")
def stray() -> Iterator[str]:
    with Node(binary=BIN / "flotilla-node") as node:
        with Client(node.endpoint) as db:
            db.put("site", "stray")
        yield node.endpoint


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a survey wait for every endpoint, however busy the machine is."""
    for name in "_survey._GRACE_SECONDS", "_survey._PROBE_SECONDS", "_call._OVERDUE_SECONDS":
        monkeypatch.setattr(f"flotilla.{name}", NEVER)


def in_batch(db: Client) -> None:
    try:
        with db.batch() as batch:
            batch.put("a", "")
            batch.put("b", "")
            reads = [batch.get("site") for _ in range(2)]
    except flotilla.BatchFailed as failure:
        assert all(read.error for read in reads) and len(failure.errors) == 4
        raise failure.errors[-1] from None


CALLS: list[Callable[[Client], object]] = [
    lambda db: db.put("k", ""),
    in_batch,
    lambda db: db.get("site"),
    lambda db: db.delete_range("site"),
    lambda db: db.watch("k"),
]


@pytest.mark.usefixtures("no_timers")
@pytest.mark.parametrize("checks_cluster", [True, False], ids=["node", "older node"])
def test_an_unrelated_cluster_is_a_failed_endpoint(
    connect: Connect, relay: Relay, flotilla_node: Node, stray: str, checks_cluster: bool
) -> None:
    db, answers = connect(relay.address), list[bytes]()
    db.put("site", "own")
    relay.checks_cluster, relay.on_response = checks_cluster, answers.append
    relay.move(stray)
    db._transport.timeout = 0.2
    for call in CALLS:
        with pytest.raises((flotilla.Unavailable, flotilla.OutcomeUnknown)):
            call(db)
    assert not checks_cluster or not any(b" 200 OK" in answer for answer in answers)
    assert [row.key for row in connect(stray).scan()] == [b"site"]
    relay.move(flotilla_node.endpoint)
    db._transport.timeout = WAIT_SECONDS
    assert db.get("site") == b"own"


def test_a_call_passes_an_unrelated_cluster(
    connect: Connect,
    relay: Relay,
    flotilla_node: Node,
    stray: str,
    caplog: pytest.LogCaptureFixture,
) -> None:
    db = connect([relay.address, flotilla_node.endpoint])
    db.put("site", "own")
    relay.move(stray)
    pool = db._transport.route.pool
    pool.avoid(pool.targets()[1])
    assert db.get("site") == b"own"
    assert "has not taken over" in caplog.text


@pytest.mark.usefixtures("patient")
def test_a_new_client_refuses_two_clusters(connect: Connect, relay: Relay, stray: str) -> None:
    for call in CALLS:
        db = connect([relay.address, stray], timeout=NEVER)
        for _ in range(2):
            with pytest.raises(flotilla.InvalidArgument, match=f"unrelated.*{stray}"):
                call(db)
    assert [row.key for row in connect(stray).scan()] == [b"site"]


@pytest.mark.usefixtures("patient")
def test_a_new_client_chooses_the_successor(
    connect: Connect, relay: Relay, flotilla_node: Node, stray: str
) -> None:
    relay.name_successor(stray)
    relay.point(stray)
    db = connect([flotilla_node.endpoint, relay.address], timeout=NEVER)
    db._transport.route.pool.targets()[0].failed = -2  # the first choice
    assert db.get("site") == b"stray"


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("standby", [False, True])
def test_a_cluster_that_does_not_serve_counts_unless_it_is_a_standby(
    connect: Connect, relay: Relay, stray: str, standby: bool
) -> None:
    header = b"Flotilla-Standby: true\r\n" if standby else b""
    relay.reply = b"HTTP/1.1 503 No\r\nFlotilla-Cluster: %016x\r\n%s\r\n" % (1, header)
    db = connect([relay.address, stray], timeout=NEVER)
    if standby:
        assert db.get("site") == b"stray"
    else:
        with pytest.raises(flotilla.InvalidArgument, match="unrelated"):
            db.get("site")


def test_a_silent_endpoint_delays_no_call_and_its_late_answer_counts(
    connect: Connect, flotilla_node: Node, stray: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in "_survey._PROBE_SECONDS", "_call._OVERDUE_SECONDS":
        monkeypatch.setattr(f"flotilla.{name}", NEVER)
    with closing(Relay(stray)) as slow:
        released = threading.Event()
        slow.on_request = lambda _: released.wait(WAIT_SECONDS)
        db = connect([slow.address, flotilla_node.endpoint], timeout=NEVER)
        db._transport.route.pool.targets()[0].failed = -2  # the first choice
        assert db.get("missing") is None and slow.received == 0
        released.set()
        with pytest.raises(flotilla.InvalidArgument, match="unrelated"):
            eventually(lambda: db.get("missing"))


def test_a_late_answer_of_a_successor_moves_the_client(
    connect: Connect, relay: Relay, flotilla_node: Node, stray: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in "_survey._PROBE_SECONDS", "_call._OVERDUE_SECONDS":
        monkeypatch.setattr(f"flotilla.{name}", NEVER)
    released = threading.Event()
    relay.name_successor(stray)
    relay.point(stray)
    relay.on_request = lambda _: released.wait(WAIT_SECONDS)
    db = connect([relay.address, flotilla_node.endpoint], timeout=NEVER)
    assert db.get("site") is None
    released.set()
    eventually(lambda: db.get("site") == b"stray")
