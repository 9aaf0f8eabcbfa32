"""The automatic batches of AsyncClient, and the explicit batches of both clients."""

import asyncio
import base64
import contextlib
import functools
import http.client
import http.server
import json
import random
import socket
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Any, TypeVar

import pytest
from helpers import BIN, NEVER, WAIT_SECONDS, Connect, Relay, in_child

import flotilla
from flotilla import AsyncClient, Client, _asyncio_batch
from flotilla._asyncio import _LIMITS, AsyncioRuntime
from flotilla._connection import Connection
from flotilla.testing import Node

T = TypeVar("T")
Json = dict[str, Any]

KEYS = [b"%03d" % i for i in range(40)]

pytestmark = pytest.mark.usefixtures("no_timers")


def key_of(call: Json) -> bytes:
    keys = (
        call["read"].get("keys", [""]) if "read" in call else [call["commit"]["writes"][0]["key"]]
    )
    return base64.b64decode(keys[0])


def error(code: str) -> Json:
    return {"error": {"code": code, "message": "injected", "maybe_applied": False}}


@dataclass
class Request:
    path: str
    calls: list[Json]  # as in a batch, even for a plain call
    cluster: str

    @property
    def keys(self) -> list[bytes]:
        return [key_of(call) for call in self.calls]


class Gateway(http.server.ThreadingHTTPServer):
    """A proxy that understands batches. It holds the answers for keys that begin with "stuck"."""

    request_queue_size = 512

    def __init__(self, node: str) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.node, self.address = node, f"127.0.0.1:{self.server_port}"
        self.requests: list[Request] = []
        self.unstuck = threading.Event()
        self.plain_stays_stuck = False
        self.closing = threading.Event()
        self.refusal: tuple[int, Json] | None = None  # of every batch
        self.inject: Callable[[bytes], Json | None] = lambda _: None  # replaces a batch's result
        self.inject_plain: Callable[[bytes], Json | None] = lambda _: None
        self.loses: Callable[[], bool] = lambda: False  # ends a response before its next message
        threading.Thread(target=self.serve_forever, args=[0.01]).start()

    def batches(self) -> list[Request]:
        return [request for request in self.requests if request.path == "batch"]

    def keys_in(self, *paths: str) -> list[bytes]:
        return [key for r in self.requests if not paths or r.path in paths for key in r.keys]

    def close(self) -> None:
        self.closing.set()
        self.unstuck.set()
        self.shutdown()
        self.server_close()


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Gateway

    def handle(self) -> None:
        with contextlib.suppress(OSError, ValueError):  # the client has left
            super().handle()

    def do_POST(self) -> None:
        gateway, body = self.server, self.rfile.read(int(self.headers["Content-Length"]))
        path, fields = self.path.split("?")[0].removeprefix("/v1/"), json.loads(body)
        calls = fields.get("calls", [{path: fields}] if path in ("read", "commit") else [])
        request = Request(path, calls, self.headers.get("Flotilla-Cluster", ""))
        gateway.requests.append(request)
        if path == "batch" and gateway.refusal:
            return self.reply(gateway.refusal[0], [], [gateway.refusal[1]])
        if path == "commit" and (injected := gateway.inject_plain(request.keys[0])):
            return self.reply(409, [], [injected])
        with contextlib.closing(http.client.HTTPConnection(gateway.node)) as node:
            node.request("POST", self.path, body, dict(self.headers))
            response = node.getresponse()
            messages = [json.loads(line) for line in response.read().splitlines()]
        headers = [each for each in response.getheaders() if each[0].startswith("Flotilla")]
        if path == "batch":
            return self.reply(200, headers, self.results(request.keys, messages))
        if any(key.startswith(b"stuck") for key in request.keys):
            (gateway.closing if gateway.plain_stays_stuck else gateway.unstuck).wait()
        self.reply(response.status, headers, messages)

    def results(self, keys: list[bytes], messages: list[Json]) -> Iterator[Json]:
        ready, stuck = list[Json](), list[Json]()
        for result in (result for message in messages for result in message["results"]):
            key = keys[result["index"]]
            if injected := self.server.inject(key):
                result = {"index": result["index"], **injected}
            (stuck if key.startswith(b"stuck") else ready).append(result)
        for i in range(0, len(ready), 8):
            yield {"results": ready[i : i + 8]}
        if stuck:
            self.server.unstuck.wait()
            yield {"results": stuck}

    def reply(self, status: int, headers: list[tuple[str, str]], body: Iterable[Json]) -> None:
        self.send_response_only(status)
        for header in *headers, ("Transfer-Encoding", "chunked"):
            self.send_header(*header)
        self.end_headers()
        for message in body:
            if self.server.loses():
                raise OSError("lost")
            line = json.dumps(message).encode() + b"\n"
            self.wfile.write(b"%x\r\n%s\r\n" % (len(line), line))
        self.wfile.write(b"0\r\n\r\n")


@pytest.fixture
def gateway(flotilla_node: Node, flotilla_db: Client) -> Iterator[Gateway]:
    with contextlib.closing(Gateway(flotilla_node.endpoint)) as gateway:
        yield gateway


@pytest.fixture
def sockets(monkeypatch: pytest.MonkeyPatch) -> list[Connection]:
    """The connections of asyncio clients."""
    opened, connect = list[Connection](), Connection.open

    async def record(self: Connection, *args: Any) -> None:
        if isinstance(self._runtime, AsyncioRuntime):
            opened.append(self)
        await connect(self, *args)

    monkeypatch.setattr(Connection, "open", record)
    return opened


def overdue_soon(monkeypatch: pytest.MonkeyPatch, seconds: float = 0.3) -> None:
    monkeypatch.setattr("flotilla._call._OVERDUE_SECONDS", seconds)


def open_count(sockets: list[Connection]) -> int:
    return sum(each.socket.fileno() >= 0 for each in sockets)


def run(
    test: Callable[[AsyncClient], Awaitable[object]], *endpoints: str, timeout: float = NEVER
) -> None:
    """Run a test, and check that it leaves no task and no error in the loop."""
    reports: list[object] = []

    async def main() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, report: reports.append(report))
        async with AsyncClient(endpoints, timeout=timeout) as db:
            await asyncio.wait_for(test(db), WAIT_SECONDS)
        assert len(asyncio.all_tasks()) == 1

    asyncio.run(main())
    assert not reports


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.002)


def start(db: AsyncClient, calls: Iterable[Awaitable[T]]) -> list["asyncio.Future[T]"]:
    """Start calls that all go in a batch, because another call is in progress before them."""

    async def first() -> None:
        with contextlib.suppress(flotilla.Error):
            await db.get("first")

    ahead = asyncio.ensure_future(first())
    tasks = [asyncio.ensure_future(call) for call in calls]

    async def then(task: "asyncio.Future[T]") -> T:
        try:
            return await task
        finally:
            await ahead

    return [*tasks[:-1], asyncio.ensure_future(then(tasks[-1]))]


async def together(db: AsyncClient, calls: Iterable[Awaitable[Any]]) -> list[Any]:
    return await asyncio.gather(*start(db, calls), return_exceptions=True)


def test_concurrent_calls_share_requests_within_the_limits(gateway: Gateway) -> None:
    keys = [b"%03d" % i for i in range(600)]

    async def test(db: AsyncClient) -> None:
        await db.get("k")
        await together(db, (db.put(key, key * 300) for key in keys))
        assert await together(db, map(db.get, keys)) == [key * 300 for key in keys]

    run(test, gateway.address)
    batches = gateway.batches()
    assert len(gateway.requests) < 20
    assert max(len(batch.calls) for batch in batches) == 256
    assert all(len(json.dumps(b.calls, separators=(",", ":"))) <= 256 << 10 for b in batches)
    for batch in batches:
        for call in batch.calls:
            assert 0 < call["timeout_ms"] <= NEVER * 1000
            assert "commit" in call or call["max_read_bytes"] == 256 << 10
            assert "read" in call or call["commit"]["request_id"]
            assert bool(batch.cluster) == ("commit" in call)  # only a commit has a version


def test_a_lone_call_is_sent_plain_before_its_task_yields(
    gateway: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent, send = list[bytes](), Connection.send

    async def record(self: Connection, data: bytes) -> None:
        sent.append(data)
        await send(self, data)

    async def test(db: AsyncClient) -> None:
        await db.put("k", "v")
        monkeypatch.setattr(Connection, "send", record)
        task = asyncio.ensure_future(db.get("k"))
        await asyncio.sleep(0)
        assert len(sent) == 1
        assert await task == b"v"
        # So is a call whose turn has no other, while an earlier one is in progress.
        stuck = asyncio.ensure_future(db.get("stuck"))
        await asyncio.sleep(0)
        assert await db.get("k") == b"v"
        gateway.unstuck.set()
        await stuck

    run(test, gateway.address)
    assert not gateway.batches()


def test_each_call_has_its_own_outcome(flotilla_node: Node, flotilla_db: Client) -> None:
    async def test(db: AsyncClient) -> None:
        version = await db.put("text", "a")
        calls = db.put("text", "b", if_exists=False), db.add("text", 1), db.get(""), db.add("n", 1)
        outcomes = await together(db, [*calls, db.get_row("text"), db.get("missing")])
        kinds = [flotilla.ConditionFailed, flotilla.InvalidArgument, flotilla.InvalidArgument, int]
        assert [type(each) for each in outcomes[:4]] == kinds
        assert outcomes[4:] == [flotilla.Row(b"text", b"a", version), None]

    run(test, flotilla_node.endpoint)


def test_large_calls_and_scans_go_alone(gateway: Gateway) -> None:
    large = bytes(300 << 10)

    async def test(db: AsyncClient) -> None:
        async def scan() -> int:
            return len([row async for row in db.scan("large", keys_only=True)])

        await db.put("large", large)
        calls = [db.get("large"), scan(), db.put("write", bytes(20_000)), *map(db.get, KEYS)]
        assert (await together(db, calls))[:2] == [large, 1]

    run(test, gateway.address)
    assert gateway.keys_in("batch") == [b"large", *KEYS]
    assert b"large" in gateway.keys_in("read") and b"write" in gateway.keys_in("commit")


@pytest.mark.parametrize("per_turn", [1, 3])
def test_stuck_calls_delay_no_others_and_take_few_connections(
    gateway: Gateway, sockets: list[Connection], monkeypatch: pytest.MonkeyPatch, per_turn: int
) -> None:
    monkeypatch.setitem(_LIMITS, "call", 2)
    monkeypatch.setattr(_asyncio_batch, "_SPARE_SLOTS", 2)
    monkeypatch.setattr(_asyncio_batch, "_FIRST", replace(_asyncio_batch._FIRST, batches=4))
    monkeypatch.setattr(_asyncio_batch, "_RETRIES", replace(_asyncio_batch._RETRIES, batches=2))

    async def test(db: AsyncClient) -> None:
        await db.get("k")
        stuck: list[asyncio.Future[int]] = []
        for i in range(16):
            stuck += [asyncio.ensure_future(db.add("stuck", 1)) for _ in range(per_turn)]
            await asyncio.sleep(0)
            await asyncio.gather(db.put(KEYS[i], ""), db.get(KEYS[i]))
            assert [row async for row in db.scan(KEYS[i])]
        assert open_count(sockets) <= 1 + 2 + 2 + 4 + 2 + 2  # the last two may be idle
        assert not any(task.done() for task in stuck)
        gateway.unstuck.set()
        await asyncio.gather(*stuck)
        assert await db.get("stuck") == b"%d" % len(stuck)

    run(test, gateway.address)
    assert open_count(sockets) == 0


def test_a_retry_does_not_wait_behind_stuck_calls(
    gateway: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_asyncio_batch, "_SPARE_SLOTS", 0)
    monkeypatch.setattr(_asyncio_batch, "_RETRIES", replace(_asyncio_batch._RETRIES, batches=0))
    failures = [error("UNAVAILABLE")]
    gateway.inject = lambda _: failures.pop() if failures else None

    async def test(db: AsyncClient) -> None:
        assert list(await asyncio.gather(db.get("a"), db.get("b"))) == [None, None]
        assert not failures

    run(test, gateway.address)


def test_a_backlog_of_calls_is_limited_and_delays_no_keep_alive(
    gateway: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    limits = replace(_asyncio_batch._FIRST, active_calls=256, calls=512)
    monkeypatch.setattr(_asyncio_batch, "_FIRST", limits)

    async def test(db: AsyncClient) -> None:
        async with db.session(600) as session:
            stuck = start(db, (db.get("stuck") for _ in range(1000)))
            await until(lambda: len(gateway.keys_in("batch")) >= 512)
            await session._keep_alive(NEVER)
            assert len(gateway.keys_in("batch")) == 512
            gateway.unstuck.set()
            await asyncio.gather(*stuck)

    run(test, gateway.address)


def test_batches_that_no_node_has_confirmed_are_limited_in_size(gateway: Gateway) -> None:
    async def test(db: AsyncClient) -> None:
        async with db.session(600) as session:
            await db.get("k")  # or the writes would first read a version, in batches
            value = bytes(9000)  # 12 kB as JSON
            stuck = start(db, (db.put(f"stuck/{i}", value) for i in range(400)))
            await until(lambda: len(gateway.keys_in("batch")) >= 80)
            await session._keep_alive(NEVER)
            assert len(gateway.keys_in("batch")) * 12_000 < (1 << 20) + (256 << 10)
            gateway.unstuck.set()
            await asyncio.gather(*stuck)

    run(test, gateway.address)


def test_cancellation_ends_only_its_own_call(gateway: Gateway, sockets: list[Connection]) -> None:
    async def test(db: AsyncClient) -> None:
        await db.get("k")
        keys = ["unsent", "stuck/1", "stuck/2", "stuck/3", "k"]
        unsent, sent, other, last, quick = start(db, (db.put(key, "") for key in keys))
        await asyncio.sleep(0)  # the calls are queued
        unsent.cancel()
        await quick
        sent.cancel()
        await asyncio.wait([unsent, sent])
        gateway.unstuck.set()
        await asyncio.gather(other, last)

        gateway.unstuck.clear()
        *tasks, answered = start(db, map(db.get, ["stuck/4", "stuck/5", "k"]))
        await answered
        before = open_count(sockets)
        for task in tasks:
            task.cancel()
        await until(lambda: open_count(sockets) < before)

    run(test, gateway.address)
    assert b"unsent" not in gateway.keys_in()


@pytest.mark.parametrize("spare", [0, 32])
def test_lost_results_apply_each_write_once(
    gateway: Gateway, flotilla_db: Client, monkeypatch: pytest.MonkeyPatch, spare: int
) -> None:
    monkeypatch.setattr(_asyncio_batch, "_SPARE_SLOTS", spare)
    rng = random.Random(1)
    gateway.loses = lambda: rng.random() < 0.3

    async def test(db: AsyncClient) -> None:
        async def work(key: bytes) -> None:
            await db.put(key, "0", if_exists=False)
            for _ in range(3):
                await db.add(key, 1)

        await asyncio.gather(*map(work, KEYS))

    run(test, gateway.address)
    assert flotilla_db.get_many(KEYS) == [b"3"] * len(KEYS)


def test_only_the_failed_calls_are_retried(gateway: Gateway) -> None:
    codes = {b"000": "UNAVAILABLE", b"001": "OVERLOADED", b"002": "REQUEST_ABORTED"}
    gateway.inject = lambda key: error(codes.pop(key)) if key in codes else None

    async def test(db: AsyncClient) -> None:
        await db.get("k")
        assert {type(v) for v in await together(db, (db.put(key, "") for key in KEYS))} == {int}

    run(test, gateway.address)
    commits = [call for r in gateway.requests for call in r.calls if "commit" in call]
    ids = [[c["commit"]["request_id"] for c in commits if key_of(c) == key] for key in KEYS[:4]]
    assert [(len(each), len(set(each))) for each in ids] == [(2, 1), (2, 1), (2, 2), (1, 1)]


@pytest.mark.parametrize("spare", [0, 32])
def test_a_timeout_says_whether_a_write_may_be_applied(
    gateway: Gateway, monkeypatch: pytest.MonkeyPatch, spare: int
) -> None:
    monkeypatch.setattr(_asyncio_batch, "_SPARE_SLOTS", spare)

    async def test(db: AsyncClient) -> None:
        await db.get("k")
        db._transport.timeout = 2
        write, read = await together(db, [db.put("stuck", ""), db.get("stuck")])
        assert (type(write), type(read)) == (flotilla.OutcomeUnknown, flotilla.Unavailable)
        gateway.close()
        db._transport.timeout = 0.2
        db._transport.route.pool.clear()
        unsent = await together(db, (db.put(key, "") for key in KEYS))
        assert {type(each) for each in unsent} == {flotilla.Unavailable}

    run(test, gateway.address)


def test_no_later_error_hides_a_lost_result(
    gateway: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_asyncio_batch, "_SPARE_SLOTS", 0)

    async def test(db: AsyncClient) -> None:
        await db.get("k")
        gateway.inject = lambda _: error("PERMISSION_DENIED")
        stuck = asyncio.ensure_future(db.get("stuck"))  # so no write is the only call
        await asyncio.sleep(0)
        with pytest.raises(flotilla.PermissionDenied):
            await db.put("k", "")
        losses = [True]
        gateway.loses = lambda: bool(losses and losses.pop())
        with pytest.raises(flotilla.OutcomeUnknown):
            await db.put("k", "")
        gateway.unstuck.set()
        await stuck

    run(test, gateway.address)


def test_an_overdue_batch_can_still_answer(
    gateway: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    overdue_soon(monkeypatch)
    monkeypatch.setattr(_asyncio_batch, "_LATE_ANSWERS", NEVER)
    gateway.plain_stays_stuck = True

    async def test(db: AsyncClient) -> None:
        tasks = start(db, map(db.get, ["stuck/1", "stuck/2"]))
        await until(lambda: {b"stuck/1", b"stuck/2"} <= set(gateway.keys_in("read")))
        gateway.unstuck.set()
        assert await asyncio.gather(*tasks) == [None, None]

    run(test, gateway.address)


def add_to_each(db: Client) -> None:
    with db.batch() as batch:
        for key in KEYS:
            batch.add(key, 1)


@pytest.mark.parametrize("fault", ["frozen", "killed"])
def test_a_batch_fails_over(
    connect: Connect, relay: Relay, flotilla_node: Node, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    overdue_soon(monkeypatch)
    monkeypatch.setattr(_asyncio_batch, "_SPARE_SLOTS", 4)
    db = connect([relay.address, flotilla_node.endpoint], timeout=NEVER)
    db._transport.route.pool.targets()[0].failed = -2  # the first choice
    db._transport.clusters.bound = True  # or a survey could find it slow

    def kill(_: bytes) -> None:
        relay.on_response = len
        relay.close()

    db.get("k")
    relay.on_response = kill if fault == "killed" else lambda _: relay.freeze()
    add_to_each(db)
    assert db.get_many(KEYS) == [b"1"] * len(KEYS)


@pytest.mark.parametrize(
    "refusal", [(400, error("INVALID_ARGUMENT")), (404, {}), (413, {})], ids=["old", "404", "413"]
)
def test_calls_go_alone_while_batches_are_refused(
    connect: Connect, gateway: Gateway, monkeypatch: pytest.MonkeyPatch, refusal: tuple[int, Json]
) -> None:
    monkeypatch.setattr("flotilla._batch._REFUSED_SECONDS", NEVER)
    db, gateway.refusal = connect(gateway.address), refusal
    db.put("text", "a")
    with pytest.raises(flotilla.BatchFailed) as failure, db.batch() as batch:
        for key in *KEYS, b"text":
            batch.add(key, 1)
    # The refused batch leaves no doubt.
    assert [type(each) for each in failure.value.errors] == [flotilla.InvalidArgument]
    add_to_each(db)
    assert len(gateway.batches()) == 1
    monkeypatch.setattr("flotilla._batch._REFUSED_SECONDS", 0)
    gateway.refusal = None
    add_to_each(db)
    assert len(gateway.batches()) == 2
    assert db.get_many(KEYS) == [b"3"] * len(KEYS)


def test_a_refusal_concerns_only_its_node(gateway: Gateway, flotilla_node: Node) -> None:
    gateway.refusal = 400, error("INVALID_ARGUMENT")

    async def test(db: AsyncClient) -> None:
        pool = db._transport.route.pool
        pool.targets()[0].failed = -2  # the first choice
        db._transport.clusters.bound = True
        assert await together(db, map(db.get, KEYS)) == [None] * len(KEYS)
        pool.avoid(pool.targets()[0])
        assert await together(db, map(db.get, KEYS)) == [None] * len(KEYS)

    with contextlib.closing(Gateway(flotilla_node.endpoint)) as new:
        run(test, gateway.address, new.address)
        assert new.keys_in("batch") == KEYS


def test_batched_calls_keep_their_versions_in_their_cluster(connect: Connect, relay: Relay) -> None:
    db = connect(relay.address)
    version = db.put("site", "a")
    with Node(binary=BIN / "flotilla-node") as other:
        connect(other.endpoint).put("site", "b")
        relay.name_successor(other.endpoint)
        relay.move(other.endpoint)
        with contextlib.suppress(flotilla.BatchFailed), db.batch() as batch:
            old = [batch.get("site", snapshot=version) for _ in range(3)]
            new = [batch.get("site") for _ in range(3)]
        assert {type(each.error) for each in old} == {flotilla.VersionTooOld}
        assert {each.value for each in new} == {b"b"}
        add_to_each(db)
        assert db.get_many(KEYS) == [b"1"] * len(KEYS)


def test_close_fails_the_unsent_calls_and_lets_the_others_finish(
    gateway: Gateway, sockets: list[Connection]
) -> None:
    async def test(db: AsyncClient) -> None:
        await db.get("k")
        *sent, quick = start(db, (db.put(key, "") for key in ["stuck/1", "stuck/2", "k"]))
        await quick
        unsent = [asyncio.ensure_future(db.put(key, "")) for key in KEYS]
        await asyncio.sleep(0)
        await db.close()
        outcomes = await asyncio.gather(*unsent, return_exceptions=True)
        assert {type(each) for each in outcomes} == {flotilla.InvalidArgument}
        gateway.unstuck.set()
        await asyncio.gather(*sent)
        assert open_count(sockets) == 0

    run(test, gateway.address)
    assert not set(KEYS) & set(gateway.keys_in())


def test_batches_outlive_loops_and_forks(flotilla_node: Node, flotilla_db: Client) -> None:
    db = AsyncClient(flotilla_node.endpoint)

    async def add() -> None:
        await asyncio.gather(*(db.add(key, 1) for key in KEYS))

    async def abandon() -> None:
        tasks = [asyncio.ensure_future(db.get(key)) for key in KEYS]
        await asyncio.sleep(0)
        assert not tasks[-1].done()

    asyncio.run(add())
    asyncio.run(abandon())
    in_child(lambda: asyncio.run(add()))
    in_child(functools.partial(add_to_each, flotilla_db))
    asyncio.run(add())
    asyncio.run(db.close())
    assert flotilla_db.get_many(KEYS) == [b"4"] * len(KEYS)


def test_an_explicit_batch_has_a_result_for_each_call(db: Client) -> None:
    large = bytes(300 << 10)
    version = db.put("old", "a")
    db.put("large", large)
    db.put("doomed", "")
    with pytest.raises(flotilla.BatchFailed, match="1 of 9") as failure, db.batch() as batch:
        values = [batch.get(key) for key in ("old", "missing", "large")]
        row, refused = batch.get_row("old"), batch.put("old", "b", if_exists=False)
        writes = batch.put("new", "c", ttl=600), batch.add("n", 2), batch.delete("doomed")
        batch.put("copy", large)
        with pytest.raises(RuntimeError, match="still open"):
            _ = row.value
    assert [each.value for each in values] == [b"a", None, large]
    assert (row.value, row.error) == (flotilla.Row(b"old", b"a", version), None)
    assert failure.value.errors == (refused.error,) and failure.value.maybe_applied
    with pytest.raises(flotilla.ConditionFailed):
        _ = refused.value
    assert min(each.value for each in writes) > version
    assert db.get_many(["new", "n", "doomed", "copy"]) == [b"c", b"2", None, large]
    with pytest.raises(flotilla.BatchFailed) as failure, db.batch() as batch:
        batch.put("old", "b", if_exists=False)
    assert not failure.value.maybe_applied


def test_an_explicit_batch_may_have_any_size(connect: Connect, gateway: Gateway) -> None:
    db = connect(gateway.address)
    with db.batch():
        pass
    with db.batch() as batch:
        batch.get("k")
    assert [request.path for request in gateway.requests] == ["read"]
    with db.batch() as batch:
        results = [batch.put(b"%04d" % i, "") for i in range(1500)]
    assert all(result.value for result in results)
    assert len(gateway.requests) < 20


def test_an_explicit_batch_is_sent_only_by_the_normal_end_of_its_block(db: Client) -> None:
    with pytest.raises(LookupError), db.batch() as batch:
        result = batch.put("k", "")
        with pytest.raises(TypeError):
            batch.put("k", 1)  # type: ignore[arg-type]
        raise LookupError
    with pytest.raises(RuntimeError, match="no result"):
        _ = result.error
    with pytest.raises(flotilla.InvalidArgument, match="only one"), batch:
        pass
    for closed in batch, db.batch():
        with pytest.raises(flotilla.InvalidArgument, match="not open"):
            closed.put("k", "")
    assert db.get("k") is None
    db.close()
    with pytest.raises(flotilla.BatchFailed, match="closed"):
        add_to_each(db)


def test_a_child_does_not_send_its_parents_batch(flotilla_db: Client) -> None:
    def child() -> None:
        with pytest.raises(flotilla.InvalidArgument, match="parent"):
            batch.__exit__(None)

    with flotilla_db.batch() as batch:
        batch.add("n", 1)
        in_child(child)
    assert flotilla_db.get("n") == b"1"


def test_a_blocking_batch_applies_each_write_once(gateway: Gateway, flotilla_db: Client) -> None:
    rng = random.Random(1)
    gateway.loses = lambda: rng.random() < 0.3
    with Client(gateway.address, timeout=NEVER) as db:
        for _ in range(5):
            add_to_each(db)
    assert flotilla_db.get_many(KEYS) == [b"5"] * len(KEYS)


def test_stuck_calls_of_a_blocking_batch_fail_alone(gateway: Gateway) -> None:
    with Client(gateway.address, timeout=NEVER) as db:
        db.get("k")
        db._transport.timeout = 3
        with pytest.raises(flotilla.BatchFailed) as failure, db.batch() as batch:
            for value in b"", bytes(20_000):
                batch.put("stuck", value)
                batch.put("k", value)
    assert [type(each) for each in failure.value.errors] == [flotilla.OutcomeUnknown] * 2


def test_a_blocking_batch_gives_up_on_a_cluster_that_is_down() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with (
            Client(f"127.0.0.1:{closed.getsockname()[1]}", timeout=0.2) as db,
            pytest.raises(flotilla.BatchFailed) as failure,
            db.batch() as batch,
        ):
            for _ in range(2000):
                batch.get("k")
                batch.put("k", "")
    assert [type(each) for each in failure.value.errors] == [flotilla.Unavailable] * 4000
    assert "no earlier call" in str(failure.value.errors[-1])
    assert not failure.value.maybe_applied
