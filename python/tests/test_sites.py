"""The endpoint moves to another cluster, whose clock has passed the first one's versions."""

from collections.abc import Iterator

import pytest
from helpers import BIN, WAIT_SECONDS, Connect, Relay

import flotilla
from flotilla.testing import Node


@pytest.fixture(scope="module")
def other() -> Iterator[str]:
    with Node(binary=BIN / "flotilla-node") as node:
        with flotilla.Client(node.endpoint) as db:
            db.put("site", "b")
        yield node.endpoint


def test_watch_stays_in_its_cluster(connect: Connect, relay: Relay, other: str) -> None:
    db = connect(relay.address)
    with db.watch("k") as watch:
        db.watch("k", after=watch.version, cluster=watch.cluster).close()
        relay.move(other)
        connect(other).put("k", "new")
        with pytest.raises(flotilla.VersionTooOld):
            watch.next(WAIT_SECONDS)
    with pytest.raises(flotilla.VersionTooOld):
        db.watch("k", after=watch.version)
    with pytest.raises(flotilla.VersionTooOld):
        connect(other).watch("k", after=watch.version, cluster=watch.cluster)
    db.watch("k", after=db.put("k", "newer")).close()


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


def test_observer_reports_an_earlier_term(connect: Connect, relay: Relay, other: str) -> None:
    with connect(other).election("e").campaign("b"):
        election = connect(relay.address).election("e")
        election.campaign("a")
        leaders = election.observe()
        assert next(leaders).value == b"a"
        relay.move(other)
        assert next(leaders).value == b"b"
