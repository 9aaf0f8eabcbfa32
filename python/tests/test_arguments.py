"""An argument that is None, empty or zero never widens a write, or changes a call."""

from collections.abc import Callable
from typing import Any

import pytest
from helpers import Connect

import flotilla
from flotilla import Client

# Each takes a client, and further arguments.
Call = Callable[..., object]


def in_batch(call: str, *args: object) -> Call:
    def run(db: Client, **options: Any) -> None:
        with db.batch() as batch:
            getattr(batch, call)(*args, **options)

    return run


def in_transaction(call: str, *args: object) -> Call:
    return lambda db, **options: db.transact(lambda tx: getattr(tx, call)(*args, **options))


def directly(call: str, *args: object) -> Call:
    return lambda db, **options: getattr(db, call)(*args, **options)


CONDITIONS, LIFETIMES = ["if_exists", "if_version", "if_value"], ["ttl", "keep_ttl", "session"]
OPTIONS: list[tuple[Call, list[str]]] = [
    *((how("put", "k", "2"), CONDITIONS + LIFETIMES) for how in (directly, in_batch)),
    *((how("delete", "k"), [*CONDITIONS, "session"]) for how in (directly, in_batch)),
    *((how("add", "k", 1), ["ttl"]) for how in (directly, in_batch, in_transaction)),
    (directly("increment", "k"), ["ttl"]),
    (in_transaction("put", "k", "2"), LIFETIMES),
    (in_transaction("delete", "k"), ["session"]),
    (directly("lock", "name"), ["session"]),
    (lambda db, **options: db.election("name").campaign(**options), ["session"]),
]
VERSIONS: list[tuple[Call, str]] = [
    *((how(get, "k"), "snapshot") for how in (directly, in_batch) for get in ("get", "get_row")),
    (directly("get_many", ["k"]), "snapshot"),
    (directly("scan", "k"), "snapshot"),
    (directly("view", lambda view: view.get("k")), "snapshot"),
    (directly("watch", "k"), "after"),
    (directly("watch", "k"), "after_version"),
]


def test_an_option_cannot_be_none(db: Client) -> None:
    db.put("k", "1")
    for call, names in OPTIONS:
        for name in names:
            with pytest.raises(flotilla.InvalidArgument, match=f"^{name} is None"):
                call(db, **{name: None})
    assert db.get("k") == b"1"


def test_a_failed_lookup_selects_no_other_cluster_or_user(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(flotilla.InvalidArgument, match=r"^endpoints is None"):
        connect(None)
    monkeypatch.setenv("FLOTILLA_API_ENDPOINTS", "")
    with pytest.raises(flotilla.InvalidArgument, match="no endpoints"):
        flotilla.Client()
    monkeypatch.delenv("FLOTILLA_API_ENDPOINTS")
    monkeypatch.delenv("FLOTILLA_TOKEN", raising=False)
    connect(token=None, cert_file=None)  # nothing takes their place
    monkeypatch.setenv("FLOTILLA_TOKEN", "of another user")
    for name in "token", "cert_file":
        with pytest.raises(flotilla.InvalidArgument, match=f"^{name} is None.*FLOTILLA_TOKEN"):
            connect(**{name: None})
    connect(token="own", cert_file=None)


def test_a_missing_version_does_not_mean_the_present(db: Client) -> None:
    for call, name in VERSIONS:
        for missing in None, 0, "":
            with pytest.raises(flotilla.InvalidArgument, match=f"^{name} is "):
                call(db, **{name: missing})


def test_an_empty_condition_is_still_a_condition(db: Client) -> None:
    db.put("k", "1")
    for condition in list[dict[str, Any]]([{"if_value": b""}, {"if_version": 0}]):
        with pytest.raises(flotilla.Error):
            db.put("k", "2", **condition)
    assert db.get("k") == b"1"


def test_a_name_cannot_be_empty(db: Client) -> None:
    for call in db.lock, db.election:
        with pytest.raises(flotilla.InvalidArgument, match="empty"):
            call("")


KEYS = [b"\0", b"log/1", b"log/2", b"m", b"\xff\xff"]
DELETIONS = pytest.mark.parametrize(
    "delete", [directly("delete_range"), in_transaction("delete_range")], ids=["client", "tx"]
)


def fill(db: Client) -> None:
    db.transact(lambda tx: [tx.put(key, "") for key in KEYS])


@DELETIONS
def test_a_deletion_has_no_side_that_is_open_by_accident(db: Client, delete: Call) -> None:
    fill(db)
    valid = {"prefix": "log/", "start": "log/1", "end": "log/2"}
    refused: list[dict[str, Any]] = [
        *({**valid, name: missing} for name in valid for missing in (b"", "")),
        *({"prefix": "log/", side: "log/2"} for side in ("start", "end")),
        *({side: "log/2"} for side in ("start", "end")),
        *({side: True} for side in ("from_start", "to_end")),
        *({**valid, name: True} for name in ("from_start", "to_end", "all_keys")),
        {},
        {"prefix": ""},
        {"prefix": "", "all_keys": True},
        {"prefix": "log/", "all_keys": True},
        {"from_start": True, "to_end": True},
        {"prefix": "log/", "start": "2", "to_end": True},
        {"prefix": "log/", "from_start": True, "end": "z"},
    ]
    for arguments in refused:
        with pytest.raises(flotilla.InvalidArgument):
            delete(db, **arguments)
    for name in valid:
        with pytest.raises(TypeError):
            delete(db, **{**valid, name: None})
    assert [row.key for row in db.scan()] == KEYS


@DELETIONS
def test_a_deletion_takes_the_sides_that_it_names(db: Client, delete: Call) -> None:
    cases: list[tuple[dict[str, Any], list[bytes]]] = [
        ({"prefix": "log/"}, KEYS[1:3]),
        ({"prefix": b"\xff"}, KEYS[4:]),
        ({"start": "log/2", "end": "n"}, KEYS[2:4]),
        ({"prefix": "log/", "start": "log/2", "to_end": True}, KEYS[2:3]),
        ({"prefix": "log/", "from_start": True, "end": "log/2"}, KEYS[1:2]),
        ({"prefix": "log/", "start": "log/2", "end": "log0"}, KEYS[2:3]),
        ({"from_start": True, "end": "log/2"}, KEYS[:2]),
        ({"start": "log/2", "to_end": True}, KEYS[2:]),
        ({"all_keys": True}, KEYS),
    ]
    for arguments, deleted in cases:
        fill(db)
        assert delete(db, **arguments) == len(deleted), arguments
        assert [row.key for row in db.scan()] == [key for key in KEYS if key not in deleted]


def test_a_read_refuses_a_bound_outside_its_prefix(db: Client) -> None:
    for call in directly("scan", "o/"), directly("watch", "o/"), in_transaction("scan", "o/"):
        for side in "start", "end":
            with pytest.raises(flotilla.InvalidArgument, match="outside the prefix"):
                call(db, **{side: "2"})
    assert not list(db.scan("o/", start=b"", end="o0"))
