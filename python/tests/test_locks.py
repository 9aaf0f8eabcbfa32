from concurrent.futures import ThreadPoolExecutor

import pytest
from helpers import WAIT_SECONDS, eventually

import flotilla
from flotilla import Client, Transaction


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
