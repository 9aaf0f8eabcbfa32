"""A watch resumes only after a position, which a watch, a scan or a view returns."""

from collections.abc import Callable
from typing import Any

import pytest
from helpers import Connect

from flotilla import Client, InvalidArgument, Reader, VersionTooOld
from flotilla.testing import Node


def of_watch(db: Client) -> str:
    with db.watch("k/") as watch:
        return watch.position


def of_batch(db: Client) -> str:
    with db.watch("k/") as watch:
        db.put("k/old", "")
        assert next(watch).position == watch.position
        return watch.position


def of_scan(db: Client) -> str:
    scan = db.scan("k/")
    assert list(scan)
    return scan.position


def of_view(db: Client) -> str:
    return db.view(lambda view: (list(view.scan("k/")), view.position))[1]


@pytest.mark.parametrize("source", [of_watch, of_batch, of_scan, of_view])
def test_another_client_resumes_after_a_position(
    db: Client, connect: Connect, flotilla_node: Node, source: Callable[[Client], str]
) -> None:
    db.put("k/old", "")
    position = source(db)
    db.put("k/new", "")
    with connect(flotilla_node.endpoint).watch("k/", after=position) as watch:
        assert watch.position == position
        assert [event.key for event in next(watch).events] == [b"k/new"]
    with pytest.raises(VersionTooOld):
        db.watch("k/", after=f"{1:016x}{position[16:]}")


def test_a_version_is_not_a_position(db: Client) -> None:
    version = db.put("k", "")
    for wrong in list[Any]([version, str(version), f"{1:016x}-{0:016x}", of_watch(db) + "\n"]):
        with pytest.raises(InvalidArgument, match="after_version"):
            db.watch("k", after=wrong)
    with pytest.raises(InvalidArgument, match="only one"):
        db.watch("k", after=of_watch(db), after_version=version)
    with db.watch("k", after_version=version - 1) as watch:
        assert next(watch).events[0].version == version


def test_what_was_not_read_has_no_position(db: Client) -> None:
    def read_first(reader: Reader) -> str:
        reader.get("k/1")
        return reader.position

    version = max(db.put(key, "") for key in ("k/1", "k/2", "k/3"))
    unfinished, limited = db.scan("k/"), db.scan("k/", limit=1)
    assert next(unfinished) == next(limited)
    attempts: list[Callable[[], str]] = [
        lambda: unfinished.position,
        lambda: limited.position,
        lambda: db.scan("k/", snapshot=version).position,
        lambda: db.view(lambda view: view.position, snapshot=version),
        lambda: db.transact(read_first),
    ]
    for attempt in attempts:
        with pytest.raises(InvalidArgument, match="position"):
            attempt()
