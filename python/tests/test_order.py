"""Overlapping writes to one key take effect in call order, and take few steps."""

import asyncio
import contextlib
import math
import random
import socket
import time
from base64 import b64decode
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from helpers import NEVER, Connect, Relay
from test_batches import Gateway, run, until

import flotilla
from flotilla import AsyncClient, Client
from flotilla._types import encode, lifetime, single_write
from flotilla._write_order import WriteOrder
from flotilla.testing import Node


@pytest.fixture
def gateway(flotilla_node: Node, flotilla_db: Client) -> Iterator[Gateway]:
    with contextlib.closing(Gateway(flotilla_node.endpoint)) as gateway:
        yield gateway


@pytest.fixture(autouse=True)
def no_second_attempts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flotilla._call._OVERDUE_SECONDS", NEVER)


def test_the_last_write_of_a_batch_wins(db: Client) -> None:
    keys = [f"job/{i}" for i in range(20)]
    with db.batch() as batch:
        for key in keys:
            batch.put(key, bytes(20_000))  # which is too large to share a request
            for step in range(11):
                batch.put(key, str(10 * step))
    assert db.get_many(keys) == [b"100"] * len(keys)


HOUR = 3600
# It takes a client or a batch, and a key.
Write = Callable[[Any, str], Any]


@dataclass
class Model:
    """A key whose writes run one at a time."""

    value: bytes | None = None
    hours: int = 0  # until it expires

    @classmethod
    def of(cls, row: flotilla.Row | None) -> "Model":
        left = row.expires.timestamp() - time.time() if row and row.expires else 0
        return cls(row.value if row else None, round(left / HOUR))

    def draw_write(self, draw: random.Random, kind: str) -> tuple[Write, bool]:
        """Apply a write of a kind, and return it with whether it succeeds."""
        n, adds = draw.randrange(1000), kind.startswith("add")
        hours = int(kind[-1]) if adds else draw.randrange(3)
        ttl = {"ttl": hours * HOUR} if hours else {}
        if adds:
            self.value, self.hours = b"%d" % (int(self.value or 0) + n), self.hours or hours
            return lambda db, key: db.add(key, n, **ttl), True
        exists, present = draw.random() < 0.5, self.value is not None
        choices: dict[str, tuple[dict[str, object], bool]] = {
            "overwrite": ({}, True),
            "keep_ttl": ({"keep_ttl": True}, True),
            "if_exists": ({"if_exists": exists}, exists == present),
            "if_value": ({"if_value": self.value or b"none"}, present),
        }
        options, holds = choices[kind]
        if kind == "keep_ttl":
            hours, ttl = self.hours, {}
        elif draw.random() < 0.25:
            if holds:
                self.value, self.hours = None, 0
            return lambda db, key: db.delete(key, **options), holds
        value = b"%d" % n
        if holds:
            self.value, self.hours = value, hours
        return lambda db, key: db.put(key, value, **options, **ttl), holds

    def draw_burst(self, draw: random.Random) -> list[tuple[Write, bool]]:
        conditions, additions = ["if_exists", "if_value"], ["add 0", "add 1", "add 2"]
        mixed = ["overwrite", "keep_ttl", *conditions, *additions]
        kinds = draw.choice([mixed, draw.sample(mixed, 3), draw.sample(mixed, 2), additions])
        return [self.draw_write(draw, draw.choice(kinds)) for _ in range(draw.randrange(1, 25))]


class Simulation:
    """Stands for a client and its node, which applies the writes that were sent in any order."""

    def __init__(self, draw: random.Random) -> None:
        self.state, self.steps, self._draw = Model(), 0, draw
        self._sent: list[tuple[dict[str, Any], asyncio.Future[int]]] = []
        self._order = WriteOrder(self._suspend, 1)

    def put(self, key: str, value: bytes, **options: Any) -> Awaitable[int]:
        return self._write(key, {"put": encode(value)}, **options)

    def delete(self, key: str, **options: Any) -> Awaitable[int]:
        return self._write(key, {"delete": True}, **options)

    def add(self, key: str, delta: int, **options: Any) -> Awaitable[int]:
        return self._write(key, {"add": delta}, **options)

    async def answer(self, share: float = 1) -> bool:
        """Apply some of the writes that have arrived, and return whether there were any."""
        for _ in range(3):  # a write ends, the next ones are woken, and they arrive
            await asyncio.sleep(0)
        sent, count = self._sent, math.ceil(share * len(self._sent))
        self._draw.shuffle(sent)
        self._sent, self.steps = sent[count:], self.steps + bool(sent)
        for request, result in sent[:count]:
            if self._holds(request["conditions"]):
                result.set_result(self._apply(request["writes"][0]))
            else:
                result.set_exception(flotilla.ConditionFailed())
        return bool(sent)

    def _suspend(self) -> tuple[Awaitable[object], Callable[[], None]]:
        return (turn := asyncio.Event()).wait(), turn.set

    def _write(
        self, key: str, write: dict[str, Any], observed: bool = False, **options: Any
    ) -> Awaitable[int]:
        conditions = {k[3:]: options.pop(k) for k in list(options) if k.startswith("if_")}
        request = single_write(key, write | lifetime(**options), **conditions)

        def commit(_: float) -> Awaitable[int]:
            self._sent.append((request, asyncio.Future()))
            return self._sent[-1][1]

        return self._order.run(request, observed, NEVER, commit)

    def _holds(self, conditions: list[dict[str, Any]]) -> bool:
        value = self.state.value
        actual = {"exists": value is not None, "value": value and encode(value)}
        return all(actual[name] == c[name] for c in conditions for name in actual if name in c)

    def _apply(self, write: dict[str, Any]) -> int:
        """Return the new value, in place of a version."""
        old, hours = self.state, write.get("ttl_ms", 0) // 1000 // HOUR
        if "add" in write:
            self.state = Model(b"%d" % (int(old.value or 0) + write["add"]), old.hours or hours)
        elif "put" in write:
            self.state = Model(b64decode(write["put"]), old.hours if "keep_ttl" in write else hours)
        else:
            self.state = Model()
        return int(self.state.value or 0)


def test_any_order_at_the_node_matches_a_sequential_model() -> None:
    async def check(seed: int) -> None:
        draw, model = random.Random(seed), Model()
        db, writes, tasks = Simulation(draw), model.draw_burst(draw), []
        for write, _ in writes:
            tasks.append(asyncio.ensure_future(write(db, "k")))
            if draw.random() < 0.15:
                await db.answer(draw.random())
        while await db.answer(draw.random()):
            pass
        failed = [task.exception() is not None for task in tasks]
        assert (db.state, failed) == (model, [not holds for _, holds in writes]), seed

    async def main() -> None:
        for seed in range(500):
            await check(seed)

    asyncio.run(main())


@pytest.mark.parametrize(
    ("kinds", "steps"),
    [
        (["add 0"], 1),
        (["add 0", "add 1", "add 2"], 2),
        (["overwrite"], 3),
        (["keep_ttl"], 3),
        (["overwrite", "add 0"], 5),
        (["keep_ttl", "add 0"], 5),
        (["add 1", "overwrite", "add 2", "keep_ttl"], 5),
    ],
)
def test_a_backlog_without_conditions_takes_few_steps(kinds: list[str], steps: int) -> None:
    async def main() -> None:
        draw, model = random.Random(1), Model()
        db = Simulation(draw)
        writes = asyncio.gather(*(model.draw_write(draw, k)[0](db, "k") for k in 50 * kinds))
        while await db.answer():
            pass
        await writes
        assert (db.state, db.steps) == (model, steps)

    asyncio.run(main())


def test_superseded_writes_do_not_succeed_without_their_replacement() -> None:
    async def main() -> None:
        db = Simulation(random.Random(1))
        first, *superseded, last = (asyncio.ensure_future(db.put("k", b"1")) for _ in range(5))
        await db.answer()
        await db.answer()
        last.cancel()
        await asyncio.wait(superseded)
        assert first.result()
        assert {type(each.exception()) for each in superseded} == {flotilla.OutcomeUnknown}

    asyncio.run(main())


def test_an_addition_never_meets_a_value_that_was_replaced_before_it(db: Client) -> None:
    with db.batch() as batch:
        for _ in range(10):
            batch.put("k", "text")
            batch.put("k", "1")
            batch.add("k", 1)
    assert db.get("k") == b"2"


def test_an_increment_gets_its_sum_although_a_put_replaces_it() -> None:
    async def main() -> None:
        db = Simulation(random.Random(1))
        pairs = [(db.put("k", b"%d0" % i), db.add("k", 1, observed=True)) for i in range(20)]
        results = asyncio.gather(*(call for pair in pairs for call in pair))
        while await db.answer():
            pass
        assert (await results)[1::2] == [10 * i + 1 for i in range(20)]

    asyncio.run(main())


def test_the_writes_of_a_batch_match_a_sequential_model(db: Client) -> None:
    draw, models = random.Random(1), {f"k{i}": Model() for i in range(40)}
    for _ in range(3):
        with contextlib.suppress(flotilla.BatchFailed), db.batch() as batch:
            results = [
                (write(batch, key), holds)
                for key, model in models.items()
                for write, holds in model.draw_burst(draw)
            ]
        for result, holds in results:
            assert isinstance(result.error, type(None) if holds else flotilla.ConditionFailed)
        assert {key: Model.of(db.get_row(key)) for key in models} == models


def test_the_writes_of_tasks_match_a_sequential_model(gateway: Gateway) -> None:
    async def check(db: AsyncClient, seed: int) -> None:
        draw, key, model = random.Random(seed), f"k{seed}", Model()
        for _ in range(3):
            writes, tasks = model.draw_burst(draw), []
            for write, _ in writes:
                tasks.append(asyncio.ensure_future(write(db, key)))
                if draw.random() < 0.1:
                    await asyncio.sleep(0.001)
            outcomes = map(type, await asyncio.gather(*tasks, return_exceptions=True))
            assert list(outcomes) == [int if ok else flotilla.ConditionFailed for _, ok in writes]
            assert Model.of(await db.get_row(key)) == model

    async def test(db: AsyncClient) -> None:
        await asyncio.gather(*(check(db, seed) for seed in range(40)))

    run(test, gateway.node)


@pytest.mark.parametrize("woken", [False, True])
def test_a_cancelled_write_does_not_block_its_key(gateway: Gateway, woken: bool) -> None:
    async def test(db: AsyncClient) -> None:
        first = asyncio.ensure_future(db.put("stuck", "1"))
        held, last = (
            asyncio.ensure_future(call) for call in (db.delete("stuck"), db.add("stuck", 1))
        )
        await until(lambda: b"stuck" in gateway.keys_in())
        if woken:  # it gets its turn, but is cancelled before it runs
            first.cancel()
            await asyncio.sleep(0)
        held.cancel()
        gateway.unstuck.set()
        await last
        await asyncio.wait([first, held])
        assert db._transport.batcher and not db._transport.batcher().order._keys

    run(test, gateway.address)


async def put_in_vain(db: AsyncClient, key: str) -> None:
    with pytest.raises(flotilla.TooLarge):
        await db.put(key, b"v" * (9 << 20))


def test_a_cancelled_write_that_was_not_sent_never_is(
    flotilla_node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flotilla._asyncio_batch._CANCELLED_SECONDS", NEVER)

    async def test(db: AsyncClient) -> None:
        await db.put("k", "1")
        calls = [asyncio.ensure_future(call) for call in (db.get("other"), db.delete("k"))]
        await asyncio.sleep(0)  # the deletion waits for a batch
        calls[1].cancel()
        await asyncio.wait(calls)
        await put_in_vain(db, "k")
        assert await db.get("k") == b"1"

    run(test, flotilla_node.endpoint)


@pytest.mark.parametrize("later", ["put", "delete", "add", "transact", "delete_range"])
def test_a_cancelled_write_that_arrives_late_does_not_undo_an_overwrite(
    relay: Relay, flotilla_node: Node, monkeypatch: pytest.MonkeyPatch, later: str
) -> None:
    monkeypatch.setattr("flotilla._asyncio_batch._CANCELLED_SECONDS", NEVER)
    delayed: list[bytes] = []

    def hold_first_commit(data: bytes) -> None:
        if b"/v1/commit" in data and not delayed:
            relay.forgotten = relay.connections
            delayed.append(data)

    async def test(db: AsyncClient) -> None:
        cancelled = asyncio.ensure_future(db.put("k", "10"))
        await until(lambda: bool(delayed))
        cancelled.cancel()
        if later not in ("put", "delete"):  # a repetition would undo these
            await asyncio.wait([cancelled])
            if later == "add":
                assert await db.increment("k") == 1
            elif later == "transact":
                await db.transact(lambda tx: tx.put("k", "1"))
            else:
                await db.delete_range("k")
            await put_in_vain(db, "k")
            assert await db.get("k") == (None if later == "delete_range" else b"1")
            return
        await (db.put("k", "2") if later == "put" else db.delete("k"))
        host, port = flotilla_node.endpoint.split(":")
        with socket.create_connection((host, int(port))) as node:
            node.sendall(delayed[0])
            assert node.recv(100)
        assert await db.get("k") == (b"2" if later == "put" else None)

    relay.on_request = hold_first_commit
    run(test, relay.address)


def test_writes_behind_a_stuck_one_do_not_each_take_a_timeout(
    connect: Connect, gateway: Gateway
) -> None:
    db = connect(gateway.address)
    db.get("k")
    db._transport.timeout = 0.5
    with pytest.raises(flotilla.BatchFailed), db.batch() as batch:
        batch.put("stuck", "1")
        batch.add("stuck", 1)
        last = batch.delete("stuck")
    assert type(last.error) is flotilla.Unavailable
    assert "not sent" in str(last.error) and "no answer" in str(last.error)
