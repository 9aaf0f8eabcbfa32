"""An argument that is given, but is None or empty, never widens a write silently."""

from collections.abc import Callable
from typing import Any

import pytest
from helpers import Connect

import flotilla
from flotilla import Client
from flotilla.testing import Node


def in_batch(db: Client, call: str, *args: object, **options: Any) -> None:
    with db.batch() as batch:
        getattr(batch, call)(*args, **options)


WRITES: dict[str, Callable[..., object]] = {
    "put": lambda db, **options: db.put("log/1", "new", **options),
    "delete": lambda db, **options: db.delete("log/1", **options),
    "batch.put": lambda db, **options: in_batch(db, "put", "log/1", "new", **options),
    "batch.delete": lambda db, **options: in_batch(db, "delete", "log/1", **options),
    "delete_range": lambda db, **options: db.delete_range("log/", **options),
    "tx.delete_range": lambda db, **o: db.transact(lambda tx: tx.delete_range("log/", **o)),
}
RANGES = [call for call in WRITES if "range" in call]
WIDENING = [
    *((call, name, empty) for call in RANGES for name in ("start", "end") for empty in (b"", "")),
    *(
        (call, name, None)
        for call in WRITES
        if call not in RANGES
        for name in ("if_exists", "if_version", "if_value", "session")
    ),
]


@pytest.mark.parametrize(("call", "name", "value"), WIDENING)
def test_an_argument_that_restricts_nothing_is_reported(
    db: Client,
    connect: Connect,
    flotilla_node: Node,
    caplog: pytest.LogCaptureFixture,
    call: str,
    name: str,
    value: object,
) -> None:
    db.put("log/1", "old")
    WRITES[call](db, **{name: value})
    assert db.get("log/1") != b"old"
    assert f"{name} is " in caplog.text and "strict_none" in caplog.text

    db.put("log/1", "old")
    strict = connect(flotilla_node.endpoint, strict_none=True)
    with pytest.raises(flotilla.InvalidArgument, match=f"{name} is "):
        WRITES[call](strict, **{name: value})
    assert db.get("log/1") == b"old"
    WRITES[call](strict)
    assert db.get("log/1") != b"old"


@pytest.mark.parametrize("call", RANGES)
@pytest.mark.parametrize("name", ["start", "end"])
def test_a_bound_cannot_be_none(db: Client, call: str, name: str) -> None:
    db.put("log/1", "old")
    with pytest.raises(TypeError):
        WRITES[call](db, **{name: None})
    assert db.get("log/1") == b"old"


NONE: dict[str, Callable[[Client], object]] = {
    "ttl put": lambda db: db.put("n", "1", ttl=None),
    "ttl add": lambda db: db.add("n", 1, ttl=None),
    "ttl increment": lambda db: db.increment("n", ttl=None),
    "ttl batch.put": lambda db: in_batch(db, "put", "n", "1", ttl=None),
    "ttl batch.add": lambda db: in_batch(db, "add", "n", 1, ttl=None),
    "ttl tx.put": lambda db: db.transact(lambda tx: tx.put("n", "1", ttl=None)),
    "ttl tx.add": lambda db: db.transact(lambda tx: tx.add("n", 1, ttl=None)),
    "session tx.put": lambda db: db.transact(lambda tx: tx.put("n", "1", session=None)),
    "session tx.delete": lambda db: db.transact(lambda tx: tx.delete("n", session=None)),
    "snapshot get": lambda db: db.get("n", snapshot=NO_VERSION),
    "snapshot get_row": lambda db: db.get_row("n", snapshot=NO_VERSION),
    "snapshot get_many": lambda db: db.get_many(["n"], snapshot=NO_VERSION),
    "snapshot scan": lambda db: list(db.scan("n", snapshot=NO_VERSION)),
    "snapshot view": lambda db: db.view(lambda view: view.get("n"), snapshot=NO_VERSION),
    "snapshot batch.get": lambda db: in_batch(db, "get", "n", snapshot=None),
}
NO_VERSION: Any = None


@pytest.mark.parametrize("call", NONE)
def test_only_a_strict_client_refuses_none(
    db: Client, connect: Connect, flotilla_node: Node, call: str
) -> None:
    NONE[call](db)
    with pytest.raises(flotilla.InvalidArgument, match=f"^{call.split()[0]} is None"):
        NONE[call](connect(flotilla_node.endpoint, strict_none=True))


def test_a_strict_client_needs_no_argument_that_it_refuses(
    connect: Connect, flotilla_node: Node
) -> None:
    db = connect(flotilla_node.endpoint, strict_none=True)
    with db.lock("lock"), db.election("election").campaign("me"):
        db.put("k", "")
    assert list(db.scan("k", start=b""))
    db.transact(lambda tx: tx.delete_range(all_keys=True))
    db.delete_range(all_keys=True)
