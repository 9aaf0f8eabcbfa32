import base64
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from helpers import WAIT_SECONDS, Connect, Proxy, Relay, eventually

import flotilla
from flotilla import Client, Transaction
from flotilla.testing import Node


def test_holders_exclude_each_other_and_leave_no_key(db: Client) -> None:
    tokens: list[int] = []

    def work(i: int) -> None:
        with db.lock("lock", session=shared if i % 2 else None) as lock:
            tokens.append(lock.token)
            db.put("n", str(int(db.get("n") or 0) + 1))

    with db.session(60) as shared, ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(20)))
        assert [(row.key, row.value) for row in db.scan()] == [(b"n", b"20")]
    assert tokens == sorted(set(tokens))


@pytest.mark.parametrize("timeout", [0, 0.2])
def test_a_waiter_that_gives_up_leaves_the_queue(db: Client, timeout: float) -> None:
    with db.session(60) as shared:
        with db.lock("lock"):
            for session in shared, None:
                with pytest.raises(flotilla.LockBusy):
                    db.lock("lock", timeout=timeout, session=session)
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
        eventually(lambda: len(list(db.scan("e/line/"))) == 2)
        with pytest.raises(flotilla.SessionEnded):
            db.transact(write)
        with campaign.result(WAIT_SECONDS) as second:
            assert next(leaders) == election.leader() == flotilla.Leader(second.term, b"second")
            assert second.term > first.term
    assert first.wait() and not first.alive and db.get("k") is None
    first.resign()


@pytest.mark.parametrize("deleted", ["own key", "ticket key"])
def test_a_waiter_learns_that_its_keys_were_deleted(db: Client, deleted: str) -> None:
    with ThreadPoolExecutor(1) as pool, db.lock("lock"):
        waiter = pool.submit(db.lock, "lock")
        eventually(lambda: len(list(db.scan("lock/line/"))) == 2)
        keys = [row.key for row in db.scan("lock/")]
        db.delete(keys[-1] if deleted == "own key" else keys[0])
        with pytest.raises(flotilla.SessionEnded, match="deleted or overwritten"):
            waiter.result(WAIT_SECONDS)


def rewrite(db: Client | Transaction) -> None:
    """Put the keys of all waiters again, which detaches them from their sessions."""
    for row in db.scan("x/line/"):
        db.put(row.key, row.value)


@pytest.mark.parametrize("elect", [False, True])
@pytest.mark.parametrize("shared", [False, True])
def test_an_overwritten_key_is_a_loss_and_is_deleted(db: Client, elect: bool, shared: bool) -> None:
    def acquire() -> flotilla.Lock | flotilla.Leadership:
        own = session if shared else None
        return db.election("x").campaign(session=own) if elect else db.lock("x", session=own)

    with ThreadPoolExecutor(1) as pool, db.session(10) as session:
        with acquire():
            rewrite(db)
        eventually(lambda: not list(db.scan("x/line/")))
        with acquire() as holder:
            waiter = pool.submit(acquire)
            eventually(lambda: len(list(db.scan("x/line/"))) == 2)
            db.transact(rewrite)
            with pytest.raises(flotilla.SessionEnded, match="deleted or overwritten"):
                db.transact(lambda tx: holder.check(tx))
            assert holder.wait(WAIT_SECONDS)
            assert isinstance(waiter.exception(WAIT_SECONDS), flotilla.SessionEnded)
            eventually(lambda: not list(db.scan("x/line/")))


@pytest.mark.parametrize("released", [False, True])
def test_an_overwritten_key_does_not_outlive_a_closed_session(db: Client, released: bool) -> None:
    with db.session(60) as session:
        lock = db.lock("x", session=session)
        rewrite(db)
    if released:
        lock.release()
    eventually(lambda: not list(db.scan("x/line/")))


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
        with client.session(10) as session, client.lock("x", session=session) as lock:
            db.put(next(iter(db.scan("x/line/"))).key, copied, session=session)
            assert switched.wait(WAIT_SECONDS)
            client.transact(lambda tx: lock.check(tx))
            assert lock.alive
            rewrite(db)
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
        with holder.lock("lock") as lock:
            transport = holder._transport
            usual, transport.timeout = transport.timeout, 2
            lost.add("/v1/read")
            proxy.paths.clear()
            eventually(lambda: proxy.paths.count("/v1/keep-alive") >= 2)
            assert lock.alive and "/v1/read" in proxy.paths
            lost.clear()
            transport.timeout = usual
            db.delete_range("lock/")
            assert lock.wait(WAIT_SECONDS)


def test_a_foreign_key_is_left_alone(db: Client) -> None:
    db.put("lock/line", "mine")
    with pytest.raises(flotilla.InvalidArgument, match="another name"):
        db.lock("lock")
    assert db.get("lock/line") == b"mine"


@pytest.mark.parametrize("elect", [False, True])
def test_each_with_block_acquires_again(db: Client, elect: bool) -> None:
    def acquire() -> flotilla.Lock | flotilla.Leadership:
        return db.election("x").campaign(timeout=0) if elect else db.lock("x", timeout=0)

    holder = acquire()
    for _ in range(2):
        with holder:
            assert holder.alive
            with pytest.raises(flotilla.LockBusy):
                acquire()
        with acquire(), pytest.raises(flotilla.LockBusy), holder:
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


def test_releasing_the_lock_of_another_threads_block_warns(
    db: Client, caplog: pytest.LogCaptureFixture
) -> None:
    with db.lock("lock") as lock, ThreadPoolExecutor(1) as pool:
        pool.submit(lock.release).result()
    assert "another task or thread is in its with block" in caplog.text


def test_a_nested_block_is_refused(flotilla_db: Client) -> None:
    with flotilla_db.lock("lock") as lock:
        with pytest.raises(flotilla.InvalidArgument, match="reentrant"), lock:
            pass
        assert lock.alive


def test_a_block_that_has_lost_a_shared_lock_does_not_get_the_next_turn(db: Client) -> None:
    with db.lock("lock", timeout=0) as lock, ThreadPoolExecutor(1) as pool:
        db.delete_range("lock/line/")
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
