"""Tests against real nodes. "make test-api-clients" runs them."""

import asyncio
import random
import signal
import threading
import time
import unittest
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
from bridge import connect_async
from helpers import FIRST_PORT, WAIT_SECONDS, Cluster, Connect, Proxy, Relay, eventually

import flotilla
from flotilla.testing import Node


class ClientTest(unittest.TestCase):
    cluster: Cluster
    connect: Connect = flotilla.Client

    @classmethod
    def setUpClass(cls) -> None:
        cls.cluster = Cluster(3, FIRST_PORT)
        cls.addClassCleanup(cls.cluster.close)

    def setUp(self) -> None:
        self.db = self.open(self.cluster.api)
        self.db.delete_range(all_keys=True)

    def open(self, endpoints: str | list[str], timeout: float = WAIT_SECONDS) -> flotilla.Client:
        db = self.connect(endpoints, timeout=timeout)
        self.addCleanup(db.close)
        return db

    def proxy(self, lose: Callable[[str], bool]) -> Proxy:
        proxy = Proxy(self.cluster.api[0], lose)
        self.addCleanup(proxy.close)
        return proxy

    def test_a_read_and_a_commit_take_two_round_trips(self) -> None:
        proxy = self.proxy(lambda _: False)
        db = self.open(proxy.address)
        db.transact(lambda tx: tx.put("b", repr(tx.get_many(["a", "b"]))))
        db.transact(lambda tx: tx.get_many(["a", "b"]))
        self.assertEqual(proxy.paths, ["/v1/read", "/v1/commit", "/v1/read"])

    def test_a_write_gets_a_new_id_after_a_split(self) -> None:
        proxy = self.proxy(lambda _: False)
        db = self.open(proxy.address)
        writes = 0
        while not proxy.aborts:  # the first IDs of a cluster are not single-use
            self.assertLess(writes, 50)
            at = f"split/{writes:02}"
            self.cluster.run("ranges", "split", "--at", at, "--endpoints", self.cluster.native[0])
            db.add("split/counter", 1)
            writes += 1
        self.assertEqual(db.get("split/counter"), str(writes).encode())

    def test_lost_responses_apply_writes_once(self) -> None:
        rng = random.Random(1)
        db = self.open(self.proxy(lambda _: rng.random() < 0.5).address)
        for i in range(20):
            db.add("n", 1)
            db.put(f"k{i}", "v", if_exists=False)
        self.assertEqual(self.db.get("n"), b"20")

    def test_errors_say_whether_a_write_may_be_applied(self) -> None:
        db = self.open(self.proxy(lambda path: path == "/v1/commit").address, timeout=2)
        with self.assertRaises(flotilla.OutcomeUnknown):
            db.add("n", 1)
        with self.assertRaises(flotilla.Unavailable):
            self.open(f"127.0.0.1:{FIRST_PORT + 99}", timeout=0.1).add("n", 1)
        with self.assertRaisesRegex(flotilla.Unavailable, "--api port"):
            self.open(self.cluster.http[0], timeout=2).get("n")

    def test_no_later_failure_hides_an_unanswered_write(self) -> None:
        def close_and_lose(path: str) -> bool:
            if path == "/v1/commit":
                closing.close()
            return path == "/v1/commit"

        closing = self.open(self.proxy(close_and_lose).address)
        self.assertRaises(flotilla.OutcomeUnknown, closing.add, "n", 1)
        self.assertRaises(flotilla.InvalidArgument, closing.add, "n", 1)

        def garble_and_lose(path: str) -> bool:
            first = path == "/v1/commit" and not proxy.garbles
            proxy.garbles = proxy.garbles or first
            return first

        proxy = self.proxy(garble_and_lose)
        self.assertRaises(flotilla.OutcomeUnknown, self.open(proxy.address).add, "n", 1)
        self.assertEqual(self.db.get("n"), b"2")

    def test_a_replaced_write_still_needs_its_session(self) -> None:
        with self.db.session(10) as ended:
            pass

        def run(tx: flotilla.Transaction) -> None:
            tx.put("k", "", session=ended)
            tx.delete("k")

        self.assertRaises(flotilla.SessionEnded, self.db.transact, run)

    def test_functions_that_would_run_after_the_commit_are_refused(self) -> None:
        async def later(tx: flotilla.Transaction) -> None:
            tx.put("k", "")

        self.assertRaises(TypeError, self.db.transact, later)
        self.assertRaises(TypeError, self.db.transact, lambda tx: (tx.get(k) for k in "ab"))

    def test_a_transaction_sees_its_own_writes(self) -> None:
        rng = random.Random(2)
        model: dict[bytes, bytes] = {}

        def run(tx: flotilla.Transaction) -> dict[bytes, bytes]:
            own = dict(model)
            for _ in range(12):
                key = b"%d" % rng.randrange(8)
                match rng.randrange(5):
                    case 0:
                        own[key] = b"%d" % rng.randrange(100)
                        tx.put(key, own[key])
                    case 1:
                        own.pop(key, None)
                        tx.delete(key)
                    case 2:
                        own[key] = b"%d" % (int(own.get(key, 0)) + 3)
                        tx.add(key, 3)
                    case 3:
                        self.assertEqual(tx.get(key), own.get(key))
                    case _:
                        limit, reverse = rng.choice([None, 0, 1, 3]), rng.random() < 0.5
                        rows = tx.scan(start=key, limit=limit, reverse=reverse)
                        want = sorted(((k, v) for k, v in own.items() if k >= key), reverse=reverse)
                        self.assertEqual([(r.key, r.value) for r in rows], want[:limit])
            return own

        for _ in range(40):
            model = self.db.transact(run)
            self.assertEqual({row.key: row.value for row in self.db.scan()}, model)

    def test_only_the_consumed_part_of_a_scan_conflicts(self) -> None:
        def attempts_with(interfering: str) -> int:
            attempts: list[bytes] = []

            def run(tx: flotilla.Transaction) -> None:
                attempts.append(next(tx.scan("q/")).key)
                if len(attempts) == 1:
                    self.db.put(interfering, "")
                tx.put("out", "")

            self.db.transact(run)
            return len(attempts)

        self.db.put("q/2", "")
        self.assertEqual([attempts_with("q/3"), attempts_with("q/1")], [1, 2])

    def test_an_exception_writes_nothing_and_is_based_on_current_reads(self) -> None:
        @self.db.transactional
        def run(tx: flotilla.Transaction, message: str) -> None:
            tx.put("written", "")
            tx.get("a")
            if tx.get("b") is None:
                self.db.put("b", "")
                raise KeyError("outdated")
            raise ValueError(message)

        with self.assertRaisesRegex(ValueError, "current"):
            run("current")
        self.assertIsNone(self.db.get("written"))

    def test_threads_watches_and_sessions_survive_the_loss_of_each_node(self) -> None:
        stop = threading.Event()

        def increment(tx: flotilla.Transaction) -> None:
            tx.put("n", str(int(tx.get("n") or 0) + 1))

        def work() -> int:
            count = 0
            while not stop.is_set():
                self.db.transact(increment)
                count += 1
            return count

        seen: list[bytes | None] = []
        with self.db.session(10) as session, self.db.watch("n") as watch:
            self.db.put("held", "", session=session)
            with ThreadPoolExecutor(4) as pool:
                workers = [pool.submit(work) for _ in range(4)]
                try:
                    for i in range(3):
                        seen += [e.value for e in next(watch).events]
                        self.cluster.kill(i)
                        version = self.db.add("n2", 1)
                        while watch.version < version:
                            seen += [e.value for e in next(watch).events if e.key == b"n"]
                        self.cluster.processes[i] = self.cluster.spawn(i)
                        self.cluster.await_health()
                finally:
                    stop.set()
                total = sum(worker.result() for worker in workers)
            while len(seen) < total:
                seen += [e.value for e in next(watch).events]
            self.assertEqual(seen, [b"%d" % (i + 1) for i in range(total)])
            self.assertTrue(session.alive)
        self.assertEqual(self.db.get_many(["n", "held"]), [b"%d" % total, None])

    def test_a_session_ends_without_keep_alives(self) -> None:
        lost = threading.Event()
        db = self.open(self.proxy(lambda _: lost.is_set()).address)
        session = db.session(3)
        with self.db.watch("held", after_version=db.put("held", "", session=session)) as watch:
            lost.set()
            self.assertTrue(session.wait(WAIT_SECONDS))
            self.assertIsNone(next(watch).events[0].value)
        db.close()
        with self.assertRaises(flotilla.SessionEnded):
            self.db.put("held", "", session=session)

    def test_another_thread_can_close_a_watch(self) -> None:
        watch = self.db.watch()
        with ThreadPoolExecutor(1) as pool:
            batches = pool.submit(lambda: list(watch))
            self.db.get("k")
            watch.close()
            self.assertEqual(batches.result(WAIT_SECONDS), [])


class AsyncClientTest(ClientTest):
    connect = staticmethod(connect_async)


def test_each_increment_returns_its_own_sum(db: flotilla.Client) -> None:
    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(db.increment, ["n"] * 40)) == list(range(1, 41))
    assert db.increment("n", -50) == -10


def test_an_increment_without_its_sum_is_not_reported_as_unapplied(
    connect: Connect, relay: Relay, flotilla_db: flotilla.Client
) -> None:
    db, refusal = connect(relay.address), b"HTTP/1.1 403 No\r\nContent-Length: 0\r\n\r\n"
    relay.on_request = lambda r: setattr(relay, "reply", refusal if b'"keys"' in r else b"")
    with pytest.raises(flotilla.OutcomeUnknown, match="was applied"):
        db.increment("n")
    assert flotilla_db.get("n") == b"1"


def test_a_transaction_returns_its_version(db: flotilla.Client) -> None:
    _, written = db.transact_with_version(lambda tx: tx.put("k", '{"a": [1]}'))
    row = db.get_row("k")
    assert row and (row.version, row.json()) == (written, {"a": [1]})
    value, read = db.transact_with_version(lambda tx: tx.get("k"))
    _, idle = db.transact_with_version(lambda _: None)
    db.delete("k")
    assert db.get("k", snapshot=read) == db.get("k", snapshot=idle) == value == row.value
    with pytest.raises(flotilla.InvalidArgument, match="nested"):
        db.transact(lambda _: db.transact_with_version(lambda _: None))


def test_quit_lets_a_transaction_finish_and_refuses_new_calls(
    db: flotilla.Client, flotilla_db: flotilla.Client
) -> None:
    began, refused = threading.Event(), threading.Event()

    def slow(tx: flotilla.Transaction) -> None:
        began.set()
        refused.wait(WAIT_SECONDS)
        tx.put("k", db.get("other") or "done")

    with ThreadPoolExecutor(2) as pool:
        transaction = pool.submit(db.transact, slow)
        began.wait(WAIT_SECONDS)
        closing = pool.submit(db.quit)
        with pytest.raises(flotilla.InvalidArgument, match="closed"):
            eventually(lambda: db.get("k"))
        refused.set()
    assert (transaction.result(), closing.result()) == (None, None)
    assert flotilla_db.get("k") == b"done"
    assert db._transport.closed.is_set


def test_quit_waits_for_tasks_that_have_not_started(
    flotilla_node: Node, flotilla_db: flotilla.Client
) -> None:
    async def main() -> None:
        db = flotilla.AsyncClient(flotilla_node.endpoint)
        tasks = [asyncio.ensure_future(db.add("n", 1)) for _ in range(300)]
        await db.quit()
        assert all(task.result() for task in tasks)

    asyncio.run(main())
    assert flotilla_db.get("n") == b"300"


def test_quit_gives_up_on_a_function_that_does_not_return(db: flotilla.Client) -> None:
    began, closed = threading.Event(), threading.Event()

    def stuck(_: flotilla.Reader) -> bool:
        began.set()
        return closed.wait(WAIT_SECONDS)

    with ThreadPoolExecutor(1) as pool:
        view = pool.submit(db.view, stuck)
        began.wait(WAIT_SECONDS)
        db._transport.timeout = 0.1
        db.quit()
        closed.set()
    assert view.result()


@pytest.mark.parametrize("in_handler", [True, False])
def test_quit_waits_for_other_threads_but_not_for_its_own(
    flotilla_node: Node, flotilla_db: flotilla.Client, in_handler: bool
) -> None:
    db = flotilla.Client(flotilla_node.endpoint, timeout=WAIT_SECONDS)
    began = threading.Event()

    def other(tx: flotilla.Transaction) -> None:
        began.set()
        eventually(lambda: db._core._drain._draining)
        tx.put("k", "done")

    previous = signal.signal(signal.SIGUSR1, lambda *_: db.quit())
    try:
        with ThreadPoolExecutor(1) as pool:
            transaction = pool.submit(db.transact, other)
            began.wait(WAIT_SECONDS)
            start = time.monotonic()
            db.view(lambda _: signal.raise_signal(signal.SIGUSR1) if in_handler else db.quit())
            assert time.monotonic() - start < db._transport.timeout
    finally:
        signal.signal(signal.SIGUSR1, previous)
    transaction.result()
    assert flotilla_db.get("k") == b"done" and db._transport.closed.is_set
