"""A few overlapping writes to one key take effect in call order, and many do not take turns."""

import asyncio
import contextlib
import itertools
import random
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from helpers import NEVER, Connect
from test_batches import Gateway, run, until

import flotilla
from flotilla import AsyncClient, Client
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
        lifetime = {"ttl": hours * HOUR} if hours else {}
        if adds:
            self.value, self.hours = b"%d" % (int(self.value or 0) + n), self.hours or hours
            return lambda db, key: db.add(key, n, **lifetime), True
        exists, present = draw.random() < 0.5, self.value is not None
        choices: dict[str, tuple[dict[str, object], bool]] = {
            "overwrite": ({}, True),
            "keep_ttl": ({"keep_ttl": True}, True),
            "if_exists": ({"if_exists": exists}, exists == present),
            "if_value": ({"if_value": self.value or b"none"}, present),
        }
        options, holds = choices[kind]
        if kind == "keep_ttl":
            hours, lifetime = self.hours, {}
        elif draw.random() < 0.25:
            if holds:
                self.value, self.hours = None, 0
            return lambda db, key: db.delete(key, **options), holds
        value = b"%d" % n
        if holds:
            self.value, self.hours = value, hours
        return lambda db, key: db.put(key, value, **options, **lifetime), holds

    def draw_five_steps(self, draw: random.Random) -> list[tuple[Write, bool]]:
        conditions, additions = ["if_exists", "if_value"], ["add 0", "add 1", "add 2"]
        mixed = ["overwrite", "keep_ttl", *conditions, *additions]
        kinds = draw.choice([mixed, mixed, conditions, additions])
        writes, steps = list[tuple[Write, bool]](), 5
        while steps:
            kind = draw.choice(kinds)
            can_run = kind.startswith("add") or (kind == "overwrite" and steps > 1)
            count = draw.randrange(2, 10) if can_run and draw.random() < 0.5 else 1
            steps -= 2 if kind == "overwrite" and count > 1 else 1
            writes += (self.draw_write(draw, kind) for _ in range(count))
        return writes


def test_five_steps_of_a_batch_match_a_sequential_model(db: Client) -> None:
    draw, models = random.Random(1), {f"k{i}": Model() for i in range(40)}
    for _ in range(3):
        with contextlib.suppress(flotilla.BatchFailed), db.batch() as batch:
            results = [
                (write(batch, key), holds)
                for key, model in models.items()
                for write, holds in model.draw_five_steps(draw)
            ]
        for result, holds in results:
            assert isinstance(result.error, type(None) if holds else flotilla.ConditionFailed)
        assert {key: Model.of(db.get_row(key)) for key in models} == models


def test_five_steps_of_tasks_match_a_sequential_model(gateway: Gateway) -> None:
    async def check(db: AsyncClient, seed: int) -> None:
        draw, key, model = random.Random(seed), f"k{seed}", Model()
        for _ in range(3):
            writes, tasks = model.draw_five_steps(draw), []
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


@pytest.mark.parametrize(("kind", "unsent"), [("add", 0), ("put", 1)])
def test_of_a_hot_keys_writes_only_the_last_put_waits(
    gateway: Gateway, kind: str, unsent: int
) -> None:
    async def test(db: AsyncClient) -> None:
        calls = (db.add("stuck", 1) if kind == "add" else db.put("stuck", "") for _ in range(50))
        writes = asyncio.gather(*calls)
        await until(lambda: gateway.keys_in().count(b"stuck") >= 50 - unsent)
        await db.get("k")
        assert gateway.keys_in().count(b"stuck") == 50 - unsent
        gateway.unstuck.set()
        await writes

    run(test, gateway.address)


WRITES: dict[str, Write] = {
    "put": lambda db, key: db.put(key, "1"),
    "add": lambda db, key: db.add(key, 1),
    "add with ttl": lambda db, key: db.add(key, 1, ttl=HOUR),
    "keep_ttl": lambda db, key: db.put(key, "1", keep_ttl=True),
    "conditional": lambda db, key: db.put(key, "1", if_exists=True),
}


@pytest.mark.parametrize("kinds", list(itertools.combinations(WRITES, 2)), ids=" and ".join)
def test_the_writers_of_a_hot_key_do_not_take_turns(
    gateway: Gateway, flotilla_db: Client, kinds: tuple[str, str]
) -> None:
    async def test(db: AsyncClient) -> None:
        writes = asyncio.gather(*(WRITES[kind](db, "stuck") for kind in 8 * kinds))
        await until(lambda: gateway.keys_in().count(b"stuck") == 16)
        gateway.unstuck.set()
        assert len(set(await writes)) == 16

    flotilla_db.put("stuck", "0")
    run(test, gateway.address)


def test_a_sixth_step_makes_a_key_hot_until_it_is_idle(
    gateway: Gateway, flotilla_db: Client
) -> None:
    def sent() -> int:
        return gateway.keys_in().count(b"stuck")

    async def test(db: AsyncClient) -> None:
        def write() -> "asyncio.Future[int]":
            return asyncio.ensure_future(db.put("stuck", "0", if_value="0"))

        calls = [write() for _ in range(5)]
        await until(lambda: sent() > 0)
        await db.get("other")
        assert sent() == 1
        for _ in range(2):
            calls.append(write())
            await until(lambda: sent() == len(calls))
        gateway.unstuck.set()
        await asyncio.gather(*calls)
        await asyncio.gather(*(db.put("stuck", str(i + 1), if_value=str(i)) for i in range(5)))

    flotilla_db.put("stuck", "0")
    run(test, gateway.address)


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
