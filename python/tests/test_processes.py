"""Forks and signals."""

import asyncio
import contextlib
import inspect
import random
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from helpers import Relay, in_child

from flotilla import AsyncClient, Client, InvalidArgument, LockBusy, SessionEnded, Transaction
from flotilla.testing import Node


def test_a_child_leaves_what_its_parent_has_opened_intact(flotilla_db: Client) -> None:
    db = flotilla_db

    def child() -> None:
        with pytest.raises(InvalidArgument, match="forked"), lock:
            pass
        with pytest.raises(SessionEnded, match="parent"):
            lock.__exit__(None, None, None)
        lock.release()
        with db, session, watch:
            assert session.wait() and not lock.alive
            assert db.put("k", "child") == next(watch).events[0].version

    with db.session(60) as session, db.lock("lock") as lock, db.watch("k") as watch:
        assert watch.next(timeout=0.05) is None
        in_child(child)
        assert next(watch).events[0].value == b"child"
        db.put("k", "parent", session=session)
        db.transact(lock.check)


def test_a_child_waits_for_a_lock_that_its_parent_holds(flotilla_db: Client) -> None:
    def child() -> None:
        with pytest.raises(LockBusy), lock:
            pass

    lock = flotilla_db.lock("lock", timeout=0)
    in_child(child)
    flotilla_db.transact(lock.check)
    lock.release()


def test_a_fork_among_busy_threads(flotilla_db: Client) -> None:
    stop = threading.Event()

    def read() -> None:
        while not stop.is_set():
            assert flotilla_db.get("missing") is None

    with ThreadPoolExecutor(3) as pool:
        readers = [pool.submit(read) for _ in range(3)]
        try:
            for _ in range(30):
                in_child(lambda: flotilla_db.add("n", 1))
        finally:
            stop.set()
    assert not any(reader.exception() for reader in readers)
    assert flotilla_db.get("n") == b"30"


def test_an_async_client_outlives_loops_and_forks(flotilla_node: Node, flotilla_db: Client) -> None:
    db = AsyncClient(flotilla_node.endpoint)
    asyncio.run(db.add("n", 1))
    in_child(lambda: asyncio.run(db.add("n", 1)))
    assert asyncio.run(db.get("n")) == b"2"
    asyncio.run(db.close())


@contextlib.contextmanager
def on_alarm(handler: Callable[[], object], seconds: float) -> Iterator[None]:
    previous = signal.signal(signal.SIGALRM, lambda *_: handler())
    try:
        signal.setitimer(signal.ITIMER_REAL, seconds)
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous)


def test_a_signal_handler_can_use_the_client(flotilla_db: Client) -> None:
    db, rng, seen = flotilla_db, random.Random(1), list[bytes | None]()
    db.put("k", "v")
    for count in range(200):
        with on_alarm(lambda: seen.append(db.get("k")), rng.uniform(1e-5, 1e-3)):
            while len(seen) == count:
                assert db.get("missing") is None
    assert set(seen) == {b"v"}
    with db.watch() as watch, on_alarm(watch.close, 0.05):
        assert list(watch) == []
    with db.session() as session, on_alarm(session.close, 0.05):
        assert session.wait()


def test_a_handlers_exception_is_not_taken_for_a_network_error(relay: Relay) -> None:
    def give_up() -> None:
        raise TimeoutError

    relay.freeze()
    relay.on_request = lambda _: signal.setitimer(signal.ITIMER_REAL, 0.05)
    with Client(relay.address) as db, pytest.raises(TimeoutError), on_alarm(give_up, 0):
        db.get("k")


def test_a_handler_is_not_part_of_the_transaction_that_it_interrupts(flotilla_db: Client) -> None:
    def save_and_stop() -> None:
        flotilla_db.transact(lambda tx: tx.add("saved", 1))
        raise TimeoutError

    def work(tx: Transaction) -> None:
        if tx.get("saved") is None and tx.get("other") is None:
            signal.raise_signal(signal.SIGALRM)

    with pytest.raises(TimeoutError), on_alarm(save_and_stop, 0):
        flotilla_db.transact(work)
    assert flotilla_db.get("saved") == b"1"


def test_a_function_that_is_given_its_callers_frame_is_no_handler(flotilla_db: Client) -> None:
    def traced(_name: str, _frame: object) -> None:
        flotilla_db.transact(lambda tx: tx.put("inner", "v"))

    def work(_: Transaction) -> None:
        traced("work", inspect.currentframe())
        raise LookupError

    with pytest.raises(LookupError):
        flotilla_db.transact(work)
    assert flotilla_db.get("inner") is None
