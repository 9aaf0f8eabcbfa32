"""Tests against real nodes. "make test-api-clients" runs them."""

import http.client
import http.server
import os
import random
import subprocess
import tempfile
import threading
import unittest
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import flotilla

BIN = Path(os.environ["FLOTILLA_BIN_DIR"])
FIRST_PORT = int(os.environ["FLOTILLA_TEST_PORT"])
WAIT_SECONDS = 60


class Cluster:
    """Nodes on loopback, with the ports from first on."""

    def __init__(self, nodes: int, first: int, secure: bool = False) -> None:
        self.temporary = tempfile.TemporaryDirectory()
        self.dir = Path(self.temporary.name)
        self.native, self.http, self.api = (
            [f"127.0.0.1:{first + 10 * kind + i}" for i in range(nodes)] for kind in range(3)
        )
        self.certs = ["--certs", str(self.dir / "certs")] if secure else []
        if secure:
            for what in (["create-ca"], ["node", "127.0.0.1"], ["client", "admin"]):
                self.run("cert", *what)
        self.processes = [self.spawn(i) for i in range(nodes)]
        self.run("health", "--wait", "60s", "--endpoints", self.native[0])
        while f"{nodes} of {nodes}" not in self.run("status", "--endpoints", self.native[0]):
            pass
        self.await_health()

    def run(self, *args: str) -> str:
        command = [str(BIN / "flotilla"), *args, *self.certs]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout

    def spawn(self, i: int) -> "subprocess.Popen[bytes]":
        flags = ["--listen", self.native[i], "--http", self.http[i], "--api", self.api[i]]
        flags += ["--data", str(self.dir / str(i)), *self.certs]
        flags += ["--join", self.native[0]] if i else ["--init"]
        quiet = subprocess.DEVNULL
        return subprocess.Popen(
            [BIN / "flotilla-node", "start", *flags], stdout=quiet, stderr=quiet
        )

    def await_health(self) -> None:
        self.run("health", "--wait", "60s", "--endpoints", ",".join(self.native))

    def kill(self, i: int) -> None:
        self.processes[i].kill()
        self.processes[i].wait()

    def close(self) -> None:
        for i in range(len(self.processes)):
            self.kill(i)
        self.temporary.cleanup()


class Proxy(http.server.ThreadingHTTPServer):
    """Forwards calls to a node, records their paths, and loses the responses that lose selects."""

    def __init__(self, node: str, lose: Callable[[str], bool] = lambda _: False) -> None:
        paths: list[str] = []
        proxy = self
        self.aborts = 0  # responses with REQUEST_ABORTED
        self.garbles = False  # cuts the requests short

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                upstream = http.client.HTTPConnection(node)
                request = self.rfile.read(int(self.headers["Content-Length"]))
                upstream.request("POST", self.path, request[:-1] if proxy.garbles else request)
                response = upstream.getresponse()
                body = response.read()
                upstream.close()
                proxy.aborts += b"REQUEST_ABORTED" in body
                paths.append(self.path.split("?")[0])
                if not lose(paths[-1]):
                    self.send_response_only(response.status)
                    self.send_header("Content-Type", "application/json")
                    if value := response.getheader("Flotilla-Single-Use-Ids"):
                        self.send_header("Flotilla-Single-Use-Ids", value)
                    self.end_headers()
                    self.wfile.write(body)

        super().__init__(("127.0.0.1", 0), Handler)
        self.paths = paths
        self.address = f"127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, args=[0.01]).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()


class ClientTest(unittest.TestCase):
    cluster: Cluster

    @classmethod
    def setUpClass(cls) -> None:
        cls.cluster = Cluster(3, FIRST_PORT)
        cls.addClassCleanup(cls.cluster.close)

    def setUp(self) -> None:
        self.db = self.open(self.cluster.api)
        self.db.delete_range(all_keys=True)

    def open(self, endpoints: str | list[str], timeout: float = WAIT_SECONDS) -> flotilla.Client:
        db = flotilla.Client(endpoints, timeout=timeout)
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
        with self.db.watch("held", after=db.put("held", "", session=session)) as watch:
            lost.set()
            self.assertTrue(session.wait(WAIT_SECONDS))
            self.assertIsNone(next(watch).events[0].value)
        db._transport.close()
        with self.assertRaises(flotilla.SessionEnded):
            self.db.put("held", "", session=session)

    def test_another_thread_can_close_a_watch(self) -> None:
        watch = self.db.watch()
        with ThreadPoolExecutor(1) as pool:
            batches = pool.submit(lambda: list(watch))
            self.db.get("k")
            watch.close()
            self.assertEqual(batches.result(WAIT_SECONDS), [])


class SecurityTest(unittest.TestCase):
    def test_certificates_and_tokens(self) -> None:
        cluster = Cluster(1, FIRST_PORT + 50, secure=True)
        self.addCleanup(cluster.close)
        certs, node = cluster.dir / "certs", ["--endpoints", cluster.native[0]]
        cluster.run("access", "grant", "ann", "read,write", "ann/", *node)
        token = cluster.run("access", "token", "ann", *node)
        ca, own = certs / "ca.crt", certs / "client.admin"
        with flotilla.Client(
            cluster.api, ca_file=ca, cert_file=f"{own}.crt", key_file=f"{own}.key"
        ) as admin:
            admin.put("secret", "1")
        with flotilla.Client(cluster.api, ca_file=ca, token=token) as ann:
            with ann.watch("ann/") as watch:
                self.assertEqual(ann.put("ann/k", "1"), next(watch).events[0].version)
            self.assertRaises(flotilla.PermissionDenied, ann.get, "secret")
        for ca_file, sent in ((ca, ""), (None, token), (None, "")):
            with flotilla.Client(cluster.api, ca_file=ca_file, token=sent) as db:
                self.assertRaises(flotilla.Unauthenticated, db.get, "ann/k")


if __name__ == "__main__":
    unittest.main()
