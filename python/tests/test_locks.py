import asyncio
import base64
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from typing import Any

import pytest
from helpers import (
    WAIT_SECONDS,
    Connect,
    Proxy,
    Relay,
    eventually,
    lock_rows,
    waiters,
    write_as_old_client,
)

import flotilla
from flotilla import Client, Transaction
from flotilla._runtime import run
from flotilla.testing import Node


def using(session: flotilla.Session, shared: object) -> dict[str, Any]:
    return {"session": session} if shared else {}


def acquire(db: Client, elect: bool, **options: Any) -> flotilla.Lock | flotilla.Leadership:
    return db.election("x").campaign(**options) if elect else db.lock("x", **options)


def test_holders_exclude_each_other_and_leave_no_key(db: Client) -> None:
    tokens: list[int] = []

    def work(i: int) -> None:
        with db.lock("lock", **using(shared, i % 2)) as lock:
            tokens.append(lock.token)
            db.put("n", str(int(db.get("n") or 0) + 1))

    with db.session(60) as shared, ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(20)))
        assert db.get("n") == b"20" and not lock_rows(db, "lock")
    assert tokens == sorted(set(tokens))


@pytest.mark.parametrize("timeout", [0, 0.2])
def test_a_waiter_that_gives_up_leaves_the_queue(db: Client, timeout: float) -> None:
    with db.session(60) as shared:
        with db.lock("lock"):
            for options in using(shared, True), {}:
                with pytest.raises(flotilla.LockBusy):
                    db.lock("lock", timeout=timeout, **options)
        db.lock("lock", timeout=0).release()


def test_a_deposed_leader_cannot_write(db: Client) -> None:
    election, session = db.election("e"), db.session(60)
    assert election.leader() is None
    first, leaders = election.campaign("first", session=session), election.observe()
    assert next(leaders) == flotilla.Leader(first.term, b"first")

    def write(tx: Transaction) -> None:
        first.check(tx)
        session.close()
        tx.put("k", "")

    with ThreadPoolExecutor(1) as pool:
        campaign = pool.submit(election.campaign, "second")
        eventually(lambda: len(waiters(db, "e")) == 2)
        with pytest.raises(flotilla.SessionEnded):
            db.transact(write)
        with campaign.result(WAIT_SECONDS) as second:
            assert next(leaders) == election.leader() == flotilla.Leader(second.term, b"second")
            assert second.term > first.term
    assert first.wait() and not first.alive and db.get("k") is None
    with pytest.raises(flotilla.SessionEnded):
        first.resign()
    first.resign()


@pytest.mark.parametrize("elect", [False, True])
def test_no_write_to_data_frees_a_lock(db: Client, elect: bool) -> None:
    with db.watch("x") as watch, acquire(db, elect) as holder:
        db.put("x/item", "")
        assert [row.key for row in db.scan()] == [b"x/item"]
        assert [event.key for event in next(watch).events] == [b"x/item"]
        assert db.transact(lambda tx: tx.delete_range("x/")) == 1
        assert db.delete_range("x/") == db.delete_range(all_keys=True) == 0
        for row in lock_rows(db, "x"):
            with pytest.raises(flotilla.InvalidArgument, match="lock"):
                db.delete(row.key)
        with pytest.raises(flotilla.BatchFailed, match="2 of 2"), db.batch() as batch:
            for row in lock_rows(db, "x"):
                batch.put(row.key, "")
        with pytest.raises(flotilla.LockBusy):
            acquire(db, elect, timeout=0)
        db.transact(lambda tx: holder.check(tx))


def test_a_batch_tells_the_commits_of_locks_from_others(
    flotilla_node: Node, flotilla_db: Client
) -> None:
    async def main() -> None:
        async with flotilla.AsyncClient(flotilla_node.endpoint) as db, db.session(60) as session:
            locks = asyncio.gather(*(db.lock(f"lock/{i}", session=session) for i in range(20)))
            count = 0
            while not locks.done():
                await asyncio.gather(*(db.put(f"data/{count + i}", "") for i in range(5)))
                count += 5
            keys = [row.key async for row in db.scan()]
            assert len(keys) == count and all(key.startswith(b"data/") for key in keys)
            await asyncio.gather(*(lock.release() for lock in await locks))

    asyncio.run(main())


@pytest.mark.parametrize("elect", [False, True])
def test_a_lock_and_an_election_cannot_share_a_name(db: Client, elect: bool) -> None:
    with acquire(db, elect), pytest.raises(flotilla.InvalidArgument, match=", not a"):
        acquire(db, not elect, timeout=0)


@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize("cause", ["session", "keys"])
@pytest.mark.parametrize("end", ["block", "release", "exception"])
def test_the_end_of_a_hold_reports_a_loss_that_nothing_has_noticed(
    db: Client, flotilla_db: Client, flotilla_node: Node, shared: bool, cause: str, end: str
) -> None:
    with db.session(600) as session:
        lock = db.lock("x", ttl=600, **using(session, shared))
        rows = lock_rows(db, "x")
        with pytest.raises(LookupError if end == "exception" else flotilla.SessionEnded), lock:
            if cause == "keys":
                write_as_old_client(flotilla_node.endpoint, {row.key: None for row in rows})
            else:
                request = {"session": str(int(rows[1].key.split(b"/")[-1][:16], 16))}
                run(flotilla_db._transport.call("end-session", request))
            if end == "exception":
                raise LookupError
            if end == "release":
                lock.release()
                pytest.fail("the release has not reported the loss")
    db.lock("x", timeout=0).release()


@pytest.mark.parametrize("shared", [False, True])
def test_a_repeated_release_is_not_a_loss(
    connect: Connect, db: Client, flotilla_node: Node, shared: bool
) -> None:
    with closing(Proxy(flotilla_node.endpoint, lambda _: bool(lost and lost.pop()))) as proxy:
        lost: list[bool] = []
        client = connect(proxy.address)
        with client.session(600) as session, client.lock("x", ttl=600, **using(session, shared)):
            lost.append(True)
        assert not lost


@pytest.mark.parametrize("deleted", ["own key", "ticket key"])
def test_a_waiter_learns_that_its_keys_were_deleted(
    db: Client, flotilla_node: Node, deleted: str
) -> None:
    with ThreadPoolExecutor(1) as pool, suppress(flotilla.SessionEnded), db.lock("lock"):
        waiter = pool.submit(db.lock, "lock")
        eventually(lambda: len(waiters(db, "lock")) == 2)
        key = lock_rows(db, "lock")[-1 if deleted == "own key" else 0].key
        write_as_old_client(flotilla_node.endpoint, {key: None})
        with pytest.raises(flotilla.SessionEnded, match="deleted or overwritten"):
            waiter.result(WAIT_SECONDS)


def rewrite(db: Client, node: Node) -> None:
    """Put the keys of all waiters again, which detaches them from their sessions."""
    write_as_old_client(node.endpoint, {row.key: row.value for row in waiters(db, "x")})


@pytest.mark.parametrize("elect", [False, True])
@pytest.mark.parametrize("shared", [False, True])
def test_an_overwritten_key_is_a_loss_and_is_deleted(
    db: Client, flotilla_node: Node, elect: bool, shared: bool
) -> None:
    with ThreadPoolExecutor(1) as pool, db.session(10) as session:
        options = using(session, shared)
        with pytest.raises(flotilla.SessionEnded), acquire(db, elect, **options):
            rewrite(db, flotilla_node)
        eventually(lambda: not waiters(db, "x"))
        holder = acquire(db, elect, **options)
        waiter = pool.submit(acquire, db, elect, **options)
        eventually(lambda: len(waiters(db, "x")) == 2)
        rewrite(db, flotilla_node)
        with pytest.raises(flotilla.SessionEnded, match="deleted or overwritten"):
            db.transact(lambda tx: holder.check(tx))
        assert holder.wait(WAIT_SECONDS)
        assert isinstance(waiter.exception(WAIT_SECONDS), flotilla.SessionEnded)
        eventually(lambda: not waiters(db, "x"))
        with pytest.raises(flotilla.SessionEnded):
            holder.__exit__(None, None, None)


@pytest.mark.parametrize("released", [False, True])
def test_an_overwritten_key_does_not_outlive_a_closed_session(
    db: Client, flotilla_node: Node, released: bool
) -> None:
    with db.session(60) as session:
        lock = db.lock("x", session=session)
        rewrite(db, flotilla_node)
    if released:
        with pytest.raises(flotilla.SessionEnded):
            lock.release()
    eventually(lambda: not waiters(db, "x"))


def test_a_repeated_join_knows_its_keys_version(
    connect: Connect, db: Client, flotilla_node: Node
) -> None:
    def lose_first_commit(path: str) -> bool:
        return path == "/v1/commit" and proxy.paths.count(path) == 1

    with closing(Proxy(flotilla_node.endpoint, lose_first_commit)) as proxy:
        client = connect(proxy.address)
        with client.lock("x") as lock:
            assert proxy.paths.count("/v1/commit") > 1
            client.transact(lambda tx: lock.check(tx))


def test_the_new_version_of_a_planned_switch_is_not_a_loss(
    connect: Connect, db: Client, flotilla_node: Node
) -> None:
    copied, switched = b"copied by the standby", threading.Event()

    def cluster(response: bytes) -> str:
        if base64.b64encode(copied) in response:
            switched.set()
        return f"{1 + switched.is_set():016x}"

    with closing(Proxy(flotilla_node.endpoint)) as proxy:
        proxy.cluster = cluster
        client = connect(proxy.address)
        with client.session(10) as session:
            lock = client.lock("x", session=session)
            write_as_old_client(
                flotilla_node.endpoint, {waiters(db, "x")[0].key: copied}, session.id
            )
            assert switched.wait(WAIT_SECONDS)
            client.transact(lambda tx: lock.check(tx))
            assert lock.alive
            rewrite(db, flotilla_node)
            with pytest.raises(flotilla.SessionEnded):
                client.transact(lambda tx: lock.check(tx))


@pytest.mark.parametrize("waits", [False, True])
def test_a_lock_leaves_a_silent_node_as_soon_as_its_keep_alives_would(
    connect: Connect, db: Client, relay: Relay, waits: bool
) -> None:
    requests: list[bytes] = []
    armed, repeated = threading.Event(), threading.Event()

    def stall_one_read(data: bytes) -> None:
        if b"/v1/watch" in data:
            armed.set()
        elif armed.is_set() and not repeated.is_set():
            if b"/v1/read" in data and requests:
                repeated.set()
            elif b"/v1/read" in data:
                requests.append(data)
                repeated.wait(WAIT_SECONDS)
            elif b"/v1/keep-alive" in data and requests:
                requests.append(data)

    relay.on_request = stall_one_read
    with ThreadPoolExecutor(1) as pool, db.lock("x" if waits else "other"):
        lock = pool.submit(connect(relay.address).lock, "x", ttl=3)
        if not waits:
            lock.result()
            armed.set()
        assert repeated.wait(WAIT_SECONDS)
    lock.result().release()
    assert len(requests[1:]) < 3


def test_a_failed_read_is_not_a_loss(connect: Connect, db: Client, flotilla_node: Node) -> None:
    with closing(Proxy(flotilla_node.endpoint, lambda path: path in lost)) as proxy:
        lost: set[str] = set()
        holder = connect(proxy.address)
        with pytest.raises(flotilla.SessionEnded), holder.lock("lock") as lock:
            transport = holder._transport
            usual, transport.timeout = transport.timeout, 2
            lost.add("/v1/read")
            proxy.paths.clear()
            eventually(lambda: proxy.paths.count("/v1/keep-alive") >= 2)
            assert lock.alive and "/v1/read" in proxy.paths
            lost.clear()
            transport.timeout = usual
            write_as_old_client(flotilla_node.endpoint, {waiters(db, "lock")[0].key: None})
            assert lock.wait(WAIT_SECONDS)


def test_a_foreign_key_is_left_alone(db: Client) -> None:
    db.put("lock/line", "mine")
    with pytest.raises(flotilla.InvalidArgument, match="another name"):
        db.lock("lock")
    assert db.get("lock/line") == b"mine"


@pytest.mark.parametrize("elect", [False, True])
def test_each_with_block_acquires_again(db: Client, elect: bool) -> None:
    holder = acquire(db, elect, timeout=0)
    for _ in range(2):
        with holder:
            assert holder.alive
            with pytest.raises(flotilla.LockBusy):
                acquire(db, elect, timeout=0)
        with acquire(db, elect, timeout=0), pytest.raises(flotilla.LockBusy), holder:
            pass


def test_threads_can_share_a_lock(db: Client) -> None:
    lock = db.lock("lock")

    def work(_: int) -> int:
        with lock:
            db.put("n", str(int(db.get("n") or 0) + 1))
            return lock.token

    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(work, range(8)))) == 8
    assert db.get("n") == b"8"


def test_a_block_fails_if_another_thread_has_released_its_lock(flotilla_db: Client) -> None:
    with flotilla_db.lock("lock") as lock:
        lock.release()
    with pytest.raises(flotilla.SessionEnded), lock, ThreadPoolExecutor(1) as pool:
        pool.submit(lock.release).result()


def test_a_nested_block_is_refused(flotilla_db: Client) -> None:
    with flotilla_db.lock("lock") as lock:
        with pytest.raises(flotilla.InvalidArgument, match="reentrant"), lock:
            pass
        assert lock.alive


def test_a_block_that_has_lost_a_shared_lock_does_not_get_the_next_turn(
    db: Client, flotilla_node: Node
) -> None:
    lock = db.lock("lock", timeout=0)
    with ThreadPoolExecutor(1) as pool, suppress(flotilla.SessionEnded), lock:
        write_as_old_client(flotilla_node.endpoint, {waiters(db, "lock")[0].key: None})
        with pytest.raises(flotilla.LockBusy):
            pool.submit(lock.__enter__).result()
        with pytest.raises(flotilla.SessionEnded):
            db.transact(lambda tx: lock.check(tx))


def test_jobs_that_share_a_thread_are_told_to_take_their_own_locks(flotilla_db: Client) -> None:
    lock = flotilla_db.lock("lock")
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lock.__enter__).result()
        with pytest.raises(flotilla.InvalidArgument, match="in each job"):
            pool.submit(lock.__enter__).result()
        second = pool.submit(flotilla_db.lock, "lock", timeout=WAIT_SECONDS)
        lock.__exit__(None, None, None)
        second.result().release()


def test_a_fake_clock_does_not_stop_a_wait_for_a_lock(
    flotilla_db: Client, flotilla_node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An asyncio client follows its event loop's clock, so only the blocking one is tested."""
    other = Client(flotilla_node.endpoint)
    with ThreadPoolExecutor(1) as pool, other, flotilla_db.lock("lock"):
        monkeypatch.setattr(time, "monotonic", lambda: 2e9)  # as freezegun does
        call = pool.submit(other.lock, "lock", timeout=0.2)
        assert isinstance(call.exception(WAIT_SECONDS / 6), flotilla.LockBusy)
