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
