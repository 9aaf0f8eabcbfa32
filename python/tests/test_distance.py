"""The requests that calls wait for, and sessions over a long link."""

import asyncio
import re
import time
from collections.abc import Callable
from contextlib import closing

import pytest
from helpers import WAIT_SECONDS, Connect, Proxy, Relay, lock_rows, waiters, write_as_old_client

from flotilla import AsyncClient, AsyncReader, Client, SessionEnded
from flotilla.testing import Node


def record_calls(relay: Relay) -> list[str]:
    """Return a list that gets the path of each request."""
    paths: list[str] = []

    def note(data: bytes) -> None:
        paths.extend(re.findall(r"POST /v1/([a-z-]+)", data.decode("latin1")))
        time.sleep(0.002)  # within a millisecond, a lock's ticket needs a further read

    relay.on_request = note
    return paths


def lock(db: Client) -> None:
    db.lock("name", ttl=3600).release()


def elect(db: Client) -> None:
    db.election("name").campaign(ttl=3600).resign()


@pytest.mark.usefixtures("no_timers")
@pytest.mark.parametrize(("use", "left"), [(lock, []), (elect, [b"name/line"])])
def test_a_free_lock_takes_four_requests(
    connect: Connect, relay: Relay, use: Callable[[Client], None], left: list[bytes]
) -> None:
    db, paths = connect(relay.address), record_calls(relay)
    for _ in range(2):
        paths.clear()
        use(db)
        assert paths == ["create-session", "read", "commit", "end-session"]
        assert [row.key for row in lock_rows(db, "name")] == left


@pytest.mark.usefixtures("no_timers")
def test_a_free_lock_takes_three_requests_with_a_given_session(
    connect: Connect, relay: Relay
) -> None:
    db = connect(relay.address)
    with db.session(3600) as session:
        paths = record_calls(relay)
        db.lock("name", session=session).release()
        assert paths == ["read", "commit", "commit"]
        assert not lock_rows(db, "name")


def test_a_lock_leaves_no_key_if_the_node_does_not_report_overwritten_keys(
    connect: Connect, flotilla_node: Node, flotilla_db: Client
) -> None:
    with closing(Proxy(flotilla_node.endpoint)) as proxy:  # it drops the header
        with pytest.raises(SessionEnded), connect(proxy.address).lock("name"):
            (row,) = waiters(flotilla_db, "name")
            write_as_old_client(flotilla_node.endpoint, {row.key: row.value})
        assert not lock_rows(flotilla_db, "name")


@pytest.mark.usefixtures("no_timers")
def test_the_first_reads_of_a_transaction_overlap(relay: Relay) -> None:
    async def read(tx: AsyncReader) -> None:
        await asyncio.gather(*(tx.get(f"key/{i}") for i in range(100)))

    async def main() -> None:
        async with AsyncClient(relay.address, timeout=WAIT_SECONDS) as db:
            await db.view(read)

    paths = record_calls(relay)
    asyncio.run(main())
    assert len(paths) <= 3  # only concurrent reads share a batch


def test_a_distant_keep_alive_is_not_overdue(relay: Relay) -> None:
    relay.on_request = lambda _: time.sleep(0.6)  # to the node, and from there to the leader
    with Client(relay.address) as db, db.session(3600) as session:
        assert session._core._transport.overdue_for(ttl=4, limit=3) > 0.6
