import random
from typing import Any

import pytest
from helpers import Connect, Relay

from flotilla import Client, CommonPrefix, InvalidArgument, Reader, Row, Transaction


def listed(keys: set[bytes], prefix: bytes, options: dict[str, Any]) -> list[tuple[bytes, bool]]:
    rows = set()
    for key in keys:
        if key.startswith(prefix) and options["start"] <= key < (options["end"] or b"\xff" * 9):
            name, found, _ = key[len(prefix) :].partition(options["delimiter"])
            rows.add((prefix + name + found, bool(found)))
    return sorted(rows, reverse=options["reverse"])


def in_pages(
    reader: Client | Reader, prefix: bytes, options: dict[str, Any], limit: int | None
) -> list[tuple[bytes, bool]]:
    rows: list[Row] = []
    while page := list(
        reader.scan(prefix, after=rows[-1].key if rows else b"", limit=limit, **options)
    ):
        rows += page
        assert len(rows) < 100
    return [(row.key, row.is_prefix) for row in rows]


def test_listings_match_a_model(db: Client) -> None:
    draw, keys = random.Random(1), set[bytes]()

    def word(longest: int) -> bytes:
        return bytes(draw.choices(b"/a\xff", k=draw.randint(1, longest)))

    def compare(reader: Client | Reader) -> None:
        prefix = draw.choice([b"", word(1)])
        options = {
            "delimiter": word(2),
            "reverse": draw.random() < 0.5,
            "start": draw.choice([b"", prefix + word(2)]),
            "end": draw.choice([b"", b"", prefix + word(3)]),
        }
        got = in_pages(reader, prefix, options, draw.choice([None, 1, 3]))
        assert got == listed(keys, prefix, options), (prefix, options)

    def change(tx: Transaction) -> None:
        for key in draw.sample(sorted(keys), len(keys) // 2):
            tx.delete(key)
            keys.remove(key)
        for key in (word(4) for _ in range(draw.choice([0, 12]))):
            tx.put(key, "")
            keys.add(key)
        compare(tx)
        compare(tx)

    for _ in range(25):
        db.transact(change)
        compare(db)


def test_a_listing_fetches_only_its_rows(connect: Connect, relay: Relay) -> None:
    def fill(tx: Transaction) -> None:
        for i in range(3000):
            tx.put(f"d/{i % 3}/{i}", "value")

    db, requests = connect(relay.address), list[bytes]()
    db.transact(fill)
    relay.on_request, relay.received = requests.append, 0
    assert list(db.scan("d/", delimiter="/")) == [CommonPrefix(b"d/%d/" % i) for i in range(3)]
    assert len(requests) == 1
    assert relay.received < 2000
    with pytest.raises(InvalidArgument, match="outside the prefix"):
        db.scan("d/", after="e")


@pytest.mark.parametrize("reverse", [False, True])
def test_a_listed_prefix_that_vanishes_is_a_conflict(
    db: Client, flotilla_db: Client, reverse: bool
) -> None:
    seen: list[list[bytes]] = []

    def note_first(tx: Transaction) -> None:
        seen.append([row.key for row in tx.scan("d/", delimiter="/", limit=1, reverse=reverse)])
        if len(seen) == 1:
            flotilla_db.delete("d/1/key")
        tx.put("note", "")

    db.put("d/1/key", "")
    db.transact(note_first)
    assert seen == [[b"d/1/"], []]
