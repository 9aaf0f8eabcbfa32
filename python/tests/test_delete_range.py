"""A range deletion counts the keys of all its attempts."""

import pytest
from helpers import Connect, Relay

from flotilla import Client
from flotilla.testing import Node


def test_a_lost_answer_does_not_change_the_count(
    connect: Connect, db: Client, relay: Relay, flotilla_node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flotilla._delete_range.FIRST_PAGE_BYTES", 1)  # for several pages
    for key in "a", "k/1", "k/2", "k/3", "z":
        db.put(key, "v")
    lost: list[bytes] = []

    def lose_first_answer(data: bytes) -> None:
        if b'"deleted"' in data and not lost:
            lost.append(data)
            db.put("k/4", "later")
            relay.forgotten = relay.connections
            relay.move(flotilla_node.endpoint)

    relay.on_response = lose_first_answer
    assert connect(relay.address).delete_range("k/") == 3
    assert lost
    assert [row.key for row in db.scan()] == [b"a", b"k/4", b"z"]
