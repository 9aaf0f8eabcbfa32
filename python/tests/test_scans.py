import subprocess
import sys

import pytest
from helpers import Connect, Relay, eventually

from flotilla import Client, Reader, Transaction, Unavailable


def fill(db: Client, rows: int, size: int) -> None:
    def write(tx: Transaction) -> None:
        for i in range(rows):
            tx.put(f"{i:05}", bytes(size))

    db.transact(write)


@pytest.mark.parametrize(("rows", "size"), [(3000, 10), (50, 40_000)])
def test_a_scan_costs_what_it_reads(connect: Connect, relay: Relay, rows: int, size: int) -> None:
    db = connect(relay.address)
    fill(db, rows, size)
    scan = db.scan()
    next(scan)
    assert relay.received < 100_000
    assert [int(row.key) for row in scan] == list(range(1, rows))


def test_a_paused_scan_keeps_its_snapshot(connect: Connect, relay: Relay) -> None:
    db, requests = connect(relay.address), list[bytes]()
    fill(db, 300, 1)
    version = db.put("00000", "")
    scan = db.scan(snapshot=version)
    next(scan)
    relay.on_request = requests.append
    eventually(lambda: any(b'"snapshot":"%d"' % version in request for request in requests))


def test_a_slow_view_keeps_its_snapshot(connect: Connect, relay: Relay) -> None:
    def report(view: Reader) -> None:
        view.get("k")
        sent = relay.sent
        eventually(lambda: relay.sent > sent)

    connect(relay.address).view(report)


def test_a_scan_continues_after_an_error(connect: Connect, relay: Relay) -> None:
    db = connect(relay.address)
    fill(db, 3, 1)
    scan, relay.reply = db.scan(), b"HTTP/1.1 404 No\r\nContent-Length: 0\r\n\r\n"
    with pytest.raises(Unavailable):
        next(scan)
    relay.reply = b""
    assert len(list(scan)) == 3


def test_a_bound_outside_the_prefix_is_reported(
    db: Client, caplog: pytest.LogCaptureFixture
) -> None:
    db.scan("o/", start="o/2", end="o0")
    assert "outside" not in caplog.text
    for _ in range(2):
        db.delete_range("o/", start="2")
        db.scan("o/", end="2")
        db.watch("o/", start="2").close()
        db.transact(lambda tx: tx.delete_range("o/", end="z"))
    assert caplog.text.count("outside its prefix") == 4


def test_warnings_need_no_logging_configuration() -> None:
    program = "import flotilla; flotilla.Client().scan('o/', start='2')"  # sends nothing
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert b"outside its prefix" in ran.stderr


def test_one_mistake_with_many_keys_does_not_flood_the_log(
    db: Client, caplog: pytest.LogCaptureFixture
) -> None:
    for user in range(100):
        db.scan(f"user/{user}/", end=b"\xff")
    assert 1 <= caplog.text.count("outside its prefix") <= 10
