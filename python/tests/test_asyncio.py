"""Cancellation and tasks."""

import asyncio
import contextlib
import functools
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from typing import Any, TypeVar
from unittest import mock

import pytest
from helpers import WAIT_SECONDS, eventually, waiters

import flotilla
from flotilla import AsyncClient, AsyncTransaction, Client, InvalidArgument
from flotilla._asyncio import _LIMITS, AsyncioRuntime
from flotilla._asyncio_batch import _FIRST, _RETRIES
from flotilla._connection import Connection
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
        for options in list[dict[str, Any]]([{"session": shared}, {}]) * 3:
            acquire = functools.partial(db.lock, "lock", ttl=600, timeout=60, **options)
            await (await impatiently(acquire)).release()


@with_client
async def test_concurrent_nested_calls_take_turns(db: AsyncClient) -> None:
    @db.transactional
    async def increment(tx: AsyncTransaction) -> None:
        tx.put("n", str(int(await tx.get("n") or 0) + 1))

    await db.transact(lambda tx: asyncio.gather(increment(tx), increment(tx)))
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
    @db.transactional
    async def fail(tx: AsyncTransaction) -> None:
        tx.put("k", "undone")
        await tx.get("other")
        raise LookupError

    @db.transactional
    async def read(_: AsyncTransaction) -> object:
        return await db.view(lambda view: view.get("k"))

    async def both(tx: AsyncTransaction) -> object:
        return (await asyncio.gather(fail(tx), read(tx), return_exceptions=True))[1]

    assert await db.transact(both) is None


@with_client
async def test_a_task_joins_only_with_tx(db: AsyncClient) -> None:
    @db.transactional
    async def pay(tx: AsyncTransaction, name: str) -> None:
        tx.put(name, "")

    async def refuse_other_tasks(_: object) -> None:
        for call in pay("worker"), db.view(lambda view: view.get("k")):
            with pytest.raises(InvalidArgument, match=r"another task.*outside_transaction"):
                await asyncio.create_task(call)

    async def order(tx: AsyncTransaction) -> None:
        await pay("same task")
        await asyncio.gather(pay(tx, "given"))
        await refuse_other_tasks(tx)
        with flotilla.outside_transaction():
            worker = asyncio.create_task(pay("outside"))
        await worker
        raise LookupError(asyncio.create_task(pay(tx, "straggler")))

    async def later() -> None:
        await committed.wait()
        await pay("later")

    with pytest.raises(LookupError) as failure:
        await db.transact(order)
    with pytest.raises(InvalidArgument, match="ended"):
        await failure.value.args[0]
    await db.view(refuse_other_tasks)
    committed = asyncio.Event()
    tasks = await db.transact(lambda _: [asyncio.create_task(later())])
    committed.set()
    await tasks[0]
    assert [row.key async for row in db.scan()] == [b"later", b"outside"]


@with_client
async def test_a_task_of_an_undone_nested_call_commits_nothing(db: AsyncClient) -> None:
    tasks, committed = list[asyncio.Task[None]](), asyncio.Event()

    async def straggle() -> None:
        await committed.wait()
        await db.transact(lambda tx: tx.put("charged", ""))

    @db.transactional
    async def middle(_: AsyncTransaction) -> None:
        await db.transact(lambda _: tasks.append(asyncio.create_task(straggle())))
        raise LookupError

    await db.transact(lambda tx: asyncio.gather(middle(tx), return_exceptions=True))
    committed.set()
    with pytest.raises(InvalidArgument, match="ended"):
        await tasks[0]


@pytest.mark.parametrize("locking", [False, True])
def test_contending_tasks_share_connections(
    flotilla_node: Node, flotilla_db: Client, monkeypatch: pytest.MonkeyPatch, locking: bool
) -> None:
    for lane in _LIMITS:
        monkeypatch.setitem(_LIMITS, lane, 2)
    # Calls that can be batched have limits of their own, which matter when commits are slow.
    monkeypatch.setattr("flotilla._asyncio_batch._SPARE_SLOTS", 1)
    monkeypatch.setattr("flotilla._asyncio_batch._FIRST", replace(_FIRST, batches=1))
    monkeypatch.setattr("flotilla._asyncio_batch._RETRIES", replace(_RETRIES, batches=1))
    tasks, opened, counts, connect = 24, list[Connection](), [0], Connection.open

    async def count(self: Connection, *args: Any) -> None:
        await connect(self, *args)
        if isinstance(self._runtime, AsyncioRuntime):
            opened.append(self)
        counts.append(sum(each.socket.fileno() >= 0 for each in opened))

    async def increment(tx: AsyncTransaction) -> None:
        tx.put("n", str(int(await tx.get("n") or 0) + 1))

    async def main(db: AsyncClient) -> None:
        lock = db.lock("lock", ttl=600) if locking else contextlib.nullcontext()

        async def work() -> None:
            async with lock:
                await db.transact(increment)

        async with lock:
            done = asyncio.gather(*(work() for _ in range(tasks)))
            while locking and len(waiters(flotilla_db, "lock")) <= tasks:
                await asyncio.sleep(0.02)
        await done

    monkeypatch.setattr(Connection, "open", count)
    with_client(main)(flotilla_node, flotilla_db)
    assert flotilla_db.get("n") == b"%d" % tasks
    assert max(counts) <= tasks / 2


@with_client
async def test_a_retry_does_not_wait_for_the_calls_that_may_wait_for_it(db: AsyncClient) -> None:
    attempts: list[AsyncTransaction] = []

    async def work(tx: AsyncTransaction) -> None:
        attempts.append(tx)
        if len(attempts) == 2:
            for _ in range(_LIMITS["call"]):
                await busy.enter_async_context(db._transport.runtime.slot("call"))
        if await tx.get("k") is None:
            await db.put("k", "conflict")
        tx.put("k", "done")

    async with contextlib.AsyncExitStack() as busy:
        await asyncio.wait_for(db.transact(work), WAIT_SECONDS)


@pytest.mark.parametrize("where", ["task", "thread", "straggler"])
def test_another_clients_transaction_in_a_task_or_thread_is_refused(
    flotilla_node: Node, flotilla_db: Client, where: str
) -> None:
    other = AsyncClient(flotilla_node.endpoint)
    failed = asyncio.Event()

    async def pay() -> None:
        if where == "straggler":
            await failed.wait()
        if where == "thread":
            with Client(flotilla_node.endpoint) as blocking:
                await asyncio.to_thread(blocking.transact, lambda tx: tx.put("paid", ""))
        else:
            await other.transact(lambda tx: tx.put("paid", ""))

    async def order(_: AsyncTransaction) -> None:
        task = asyncio.create_task(pay())
        if where != "straggler":
            await asyncio.wait([task])
        raise LookupError(task)

    async def main(db: AsyncClient) -> None:
        async with other:
            with pytest.raises(LookupError) as failure:
                await db.transact(order)
            failed.set()
            with pytest.raises(InvalidArgument, match="commit alone"):
                await failure.value.args[0]

    with_client(main)(flotilla_node, flotilla_db)
    assert flotilla_db.get("paid") is None


def test_a_retry_inside_a_retry_does_not_wait_for_its_slot(
    flotilla_node: Node, flotilla_db: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(_LIMITS, "retrying", 1)
    db = AsyncClient(flotilla_node.endpoint, timeout=10 * WAIT_SECONDS)

    @db.transactional
    async def conflict_twice(tx: AsyncTransaction, key: str) -> None:
        if await tx.get(key) is None:
            await db.put(key, "conflict")
        elif await tx.get(key + "/2") is None:
            await db.put(key + "/2", "conflict")
        elif key == "outer":
            with flotilla.outside_transaction():
                await conflict_twice("inner")
        tx.put(key, "done")

    async def main() -> None:
        async with db:
            await asyncio.wait_for(conflict_twice("outer"), WAIT_SECONDS)

    asyncio.run(main())
    assert flotilla_db.get_many(["outer", "inner"]) == [b"done", b"done"]


@contextlib.asynccontextmanager
async def stalled_retries(db: AsyncClient, keys: list[str]) -> AsyncIterator[None]:
    """Start a transaction for each key, whose retry hangs."""
    runtime = db._transport.runtime

    async def stall(tx: AsyncTransaction, key: str, own: str) -> None:
        if (await tx.get_many([own, key, "config"]))[0]:
            await asyncio.Event().wait()
        await db.put(own, "conflict")
        tx.put(own, "")
        tx.put(key, "")

    with mock.patch.object(runtime, "admit_retry", wraps=runtime.admit_retry) as admit:
        run = db.transactional(stall)
        tasks = [asyncio.ensure_future(run(key, f"own/{i}")) for i, key in enumerate(keys)]
        try:
            await asyncio.to_thread(eventually, lambda: admit.await_count == len(keys))
            yield
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)


@with_client
async def test_hot_keys_do_not_delay_the_retries_of_another_key(db: AsyncClient) -> None:
    db._transport.timeout = 10 * WAIT_SECONDS

    async def conflict_twice(tx: AsyncTransaction) -> None:
        await tx.get("config")
        if len(value := await tx.get("cold") or b"") < 2:
            await db.put("cold", value + b"x")
        tx.put("cold", "done")

    async with stalled_retries(db, ["hot/1", "hot/2"] * 30):
        await asyncio.wait_for(db.transact(conflict_twice), WAIT_SECONDS)


@with_client
async def test_a_lock_waits_for_a_retry_slot_only_until_its_timeout(db: AsyncClient) -> None:
    db._transport.timeout = 10 * WAIT_SECONDS
    async with stalled_retries(db, [f"hot/{i}" for i in range(_LIMITS["retrying"])]):
        commit, conflicts = db._transport.commit, [flotilla.Conflict("")] * 2

        async def conflict_twice(request: dict[str, Any]) -> int:
            if conflicts:
                raise conflicts.pop()
            return await commit(request)

        with mock.patch.object(db._transport, "commit", conflict_twice):
            assert (await asyncio.wait_for(db.lock("lock", timeout=0.01), WAIT_SECONDS)).alive


@with_client
async def test_transactions_that_append_to_one_span_take_turns(db: AsyncClient) -> None:
    count, runs, retrying, most = 60, 0, 0, 0
    all_read = asyncio.Event()

    async def append(tx: AsyncTransaction) -> None:
        nonlocal runs, retrying, most
        entries = [entry async for entry in tx.scan("log/")]
        tx.put(f"log/{len(entries):03}", "")
        await tx.get(f"own/{len(entries)}/{id(tx)}")
        tx.put(f"own/{len(entries)}/{id(tx)}", "")
        runs += 1
        if runs == count:
            all_read.set()
        if runs <= count:
            await all_read.wait()
        else:
            retrying += 1
            most = max(most, retrying)
            await asyncio.sleep(0.01)
            retrying -= 1

    await asyncio.gather(*(db.transact(append) for _ in range(count)))
    assert 0 < most <= 4


@with_client
async def test_transactions_that_only_read_a_shared_key_retry_together(db: AsyncClient) -> None:
    count, runs, all_retry = 20, 0, asyncio.Event()
    changed = asyncio.Event()

    async def order(tx: AsyncTransaction) -> None:
        nonlocal runs
        price = await tx.get("price")
        tx.put(f"order/{id(tx)}", "")
        runs += 1
        if runs == count:
            await db.put("price", "2")
            changed.set()
        elif runs == 2 * count:
            all_retry.set()
        await (all_retry if price else changed).wait()

    await asyncio.wait_for(
        asyncio.gather(*(db.transact(order) for _ in range(count))), WAIT_SECONDS
    )


def test_many_hot_keys_share_the_limit_of_retries() -> None:
    async def main() -> None:
        runtime = AsyncioRuntime()
        for _ in range(2):  # the first round must return its slots
            waits = [runtime.admit_retry({b"%d" % (i % 30)}, 0, False) for i in range(300)]
            releases = [release for release in await asyncio.gather(*waits) if release]
            assert len(releases) == _LIMITS["retrying"]
            for release in releases:
                release()
            assert not runtime._thread.contended

    asyncio.run(main())
