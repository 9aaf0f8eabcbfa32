import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from helpers import WAIT_SECONDS, Connect, Relay

from flotilla import AsyncClient, Client, InvalidArgument, Unavailable


def test_a_watch_reaches_a_version_without_its_stream(
    connect: Connect, relay: Relay, flotilla_db: Client
) -> None:
    requests = list[bytes]()
    with connect(relay.address).watch("k") as watch:
        relay.on_request, relay.forgotten = requests.append, relay.connections
        assert watch.next(timeout=0) is None
        elsewhere = flotilla_db.put("other", "")
        assert watch.request_progress(elsewhere) == elsewhere
        batch = watch.next(timeout=0)
        assert batch is not None
        assert (batch.events, batch.position) == ([], watch.position)
        assert batch.version == watch.version >= elsewhere
        with pytest.raises(Unavailable):  # the loop has not come back from the batch
            watch.wait_for_progress(elsewhere, timeout=0.01)
        assert watch.next(timeout=0) is None
        assert watch.wait_for_progress(elsewhere, timeout=0) == elsewhere
        assert len(requests) == 1


def test_progress_never_passes_a_change(
    connect: Connect, relay: Relay, flotilla_db: Client
) -> None:
    with connect(relay.address).watch("k") as watch:
        relay.forgotten = relay.connections
        written = flotilla_db.put("k", "v")
        first = watch.request_progress()
        flotilla_db.put("other", "")
        present = watch.request_progress()
        assert present > first >= written
        assert watch.next(timeout=0) is None
        with pytest.raises(Unavailable, match="keep its loop running"):
            watch.wait_for_progress(written, timeout=0.01)
        relay.move(relay._node)  # the stream resumes
        values = list[bytes | None]()
        while watch.version < present:
            values += [event.value for event in next(watch).events]
        assert values == [b"v"]
        with pytest.raises(InvalidArgument, match="future"):
            watch.request_progress(1 << 62)
    with pytest.raises(Unavailable, match="closed"):
        watch.wait_for_progress()


def test_a_cache_is_current_after_a_wait(db: Client, flotilla_db: Client) -> None:
    cache: dict[bytes, bytes | None] = {}

    def follow() -> None:
        for batch in watch:
            threading.Event().wait(0.002)  # a wait must outlast the loop's body
            cache.update((event.key, event.value) for event in batch.events)

    def write_and_read(key: bytes) -> None:
        for i in range(10):
            flotilla_db.put(key, b"%d" % i)
            if i % 2:
                watch.wait_for_progress(flotilla_db.put("other", ""))
            else:
                watch.wait_for_progress()
            assert cache[key] == b"%d" % i

    with ThreadPoolExecutor(5) as pool, db.watch("k") as watch:
        pool.submit(follow)
        list(pool.map(write_and_read, [b"k1", b"k2", b"k3", b"k4"], timeout=WAIT_SECONDS))


def test_concurrent_requests_share_their_calls(relay: Relay) -> None:
    async def main() -> None:
        async with AsyncClient(relay.address) as db, db.watch("k") as watch:
            relay.on_request = requests.append
            await asyncio.gather(*(watch.request_progress() for _ in range(100)))

    requests = list[bytes]()
    asyncio.run(main())
    assert len(requests) == 2  # the first was sent before the other tasks had asked
