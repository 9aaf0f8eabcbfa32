"""Cancellation and tasks."""

import asyncio
import functools
import random
from collections.abc import Awaitable, Callable
from typing import TypeVar

import pytest

from flotilla import AsyncClient, AsyncTransaction, Client, InvalidArgument
from flotilla.testing import Node

T = TypeVar("T")
rng = random.Random(1)


def with_client(test: Callable[[AsyncClient], Awaitable[None]]) -> Callable[[Node, Client], None]:
    def run(flotilla_node: Node, flotilla_db: Client) -> None:
        async def main() -> None:
            async with AsyncClient(flotilla_node.endpoint) as db:
                await test(db)
            assert len(asyncio.all_tasks()) == 1

        asyncio.run(main())

    return run


async def impatiently(start: Callable[[], Awaitable[T]]) -> T:
    """Cancel a call later and later, until it succeeds."""
    seconds = rng.uniform(0, 1e-4)
    while True:
        task = asyncio.ensure_future(start())
        await asyncio.wait([task], timeout=(seconds := 1.5 * seconds + 1e-4))
        task.cancel()
        await asyncio.wait([task])
        if not task.cancelled():
            return task.result()


@with_client
async def test_cancellation_loses_and_confuses_nothing(db: AsyncClient) -> None:
    keys = [b"%03d" % i for i in range(300)]
    async with db.watch() as watch:
        writes = asyncio.gather(*(db.put(key, key * 100) for key in keys))
        seen: list[bytes] = []
        while len(seen) < len(keys):
            seen += [event.key for event in (await impatiently(watch.__anext__)).events]
        await writes
    assert sorted(seen) == keys
    scan = db.scan()
    for key in keys:
        assert await impatiently(functools.partial(db.get, key)) == key * 100
        assert (await impatiently(scan.__anext__)).key == key


@with_client
async def test_a_cancelled_waiter_leaves_the_queue(db: AsyncClient) -> None:
    async with db.session(600) as shared:
        for session in [shared, None] * 3:
            acquire = functools.partial(db.lock, "lock", ttl=600, timeout=60, session=session)
            await (await impatiently(acquire)).release()


@with_client
async def test_concurrent_nested_calls_take_turns(db: AsyncClient) -> None:
    @db.transactional
    async def increment(tx: AsyncTransaction) -> None:
        tx.put("n", str(int(await tx.get("n") or 0) + 1))

    await db.transact(lambda _: asyncio.gather(increment(), increment()))
    assert await db.get("n") == b"2"


@with_client
async def test_a_task_that_outlives_a_failed_transaction_commits_nothing(db: AsyncClient) -> None:
    tasks: list[asyncio.Task[None]] = []

    async def order(_: AsyncTransaction) -> None:
        tasks.append(asyncio.create_task(db.transact(lambda tx: tx.put("charged", ""))))
        raise LookupError

    with pytest.raises(LookupError):
        await db.transact(order)
    with pytest.raises(InvalidArgument, match="ended"):
        await tasks[0]


@with_client
async def test_a_nested_view_misses_the_writes_of_a_failing_sibling(db: AsyncClient) -> None:
    async def fail(tx: AsyncTransaction) -> None:
        tx.put("k", "undone")
        await tx.get("other")
        raise LookupError

    async def both(_: AsyncTransaction) -> object:
        view = db.view(lambda tx: tx.get("k"))
        return (await asyncio.gather(db.transact(fail), view, return_exceptions=True))[1]

    assert await db.transact(both) is None
