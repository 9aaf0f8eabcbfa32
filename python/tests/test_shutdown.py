"""Leaving and closing sessions, locks, watches and clients."""

import asyncio
import contextlib
import subprocess
import sys
import threading
from collections.abc import Callable
from typing import Any

import pytest
from helpers import WAIT_SECONDS, Connect, Relay, eventually

from flotilla import AsyncClient, AsyncTransaction, Client, Error, SessionEnded
from flotilla._connection import Connection
from flotilla.testing import Node


@pytest.mark.parametrize("what", ["session", "close", "lock"])
def test_a_cancelled_task_does_not_wait_for_a_frozen_node(relay: Relay, what: str) -> None:
    async def work(db: AsyncClient, ready: asyncio.Event) -> None:
        async with contextlib.AsyncExitStack() as stack:
            if what == "close":
                stack.push_async_callback((await db.session()).close)
            else:
                await stack.enter_async_context(db.lock("x") if what == "lock" else db.session())
            ready.set()
            await asyncio.Event().wait()

    async def main() -> None:
        async with AsyncClient(relay.address, timeout=10 * WAIT_SECONDS) as db:
            task = asyncio.create_task(work(db, ready := asyncio.Event()))
            await ready.wait()
            relay.freeze()
            task.cancel()
            await asyncio.wait([task], timeout=WAIT_SECONDS)
            assert task.cancelled()
        assert len(asyncio.all_tasks()) == 1

    asyncio.run(main())


def test_an_interrupted_release_continues_in_the_background(
    relay: Relay, flotilla_db: Client
) -> None:
    left = threading.Event()
    with Client(relay.address, timeout=WAIT_SECONDS) as db, db.session(600) as session:
        with pytest.raises(KeyboardInterrupt), db.lock("lock", session=session):
            relay.on_request = lambda _: left.wait()
            raise KeyboardInterrupt
        left.set()
        flotilla_db.lock("lock", timeout=WAIT_SECONDS).release()


def test_a_failed_exit_keeps_the_blocks_exception(
    connect: Connect, relay: Relay, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(LookupError), connect(relay.address).session():
        relay.reply = b"HTTP/1.1 403 No\r\nContent-Length: 0\r\n\r\n"
        raise LookupError
    assert "the end of session" in caplog.text


def test_a_block_fails_after_an_outage_of_a_whole_ttl(relay: Relay) -> None:
    with Client(relay.address) as db, pytest.raises(SessionEnded), db.lock("lock", ttl=3) as lock:
        relay.reply = b"HTTP/1.1 403 No\r\nContent-Length: 0\r\n\r\n"
        assert lock.wait(WAIT_SECONDS)


@pytest.mark.parametrize("expired", [False, True])
def test_a_block_that_outlasts_its_client_fails_after_its_ttl(
    flotilla_node: Node, flotilla_db: Client, expired: bool
) -> None:
    db = Client(flotilla_node.endpoint)
    outcome = pytest.raises(SessionEnded) if expired else contextlib.nullcontext()
    with outcome, db.lock("lock", ttl=3 if expired else 600):
        db.close()
        if expired:
            flotilla_db.lock("lock", timeout=WAIT_SECONDS).release()


def test_a_timeout_within_a_transaction_does_not_wait_for_a_frozen_node(relay: Relay) -> None:
    async def read(tx: AsyncTransaction) -> None:
        await tx.get("first")
        await tx.get("second")
        relay.freeze()
        await asyncio.wait_for(tx.get("third"), 0.01)

    async def main() -> None:
        async with AsyncClient(relay.address, timeout=10 * WAIT_SECONDS) as db:
            task = asyncio.ensure_future(db.transact(read))
            await asyncio.wait([task], timeout=WAIT_SECONDS)
            assert isinstance(task.exception(), asyncio.TimeoutError)

    asyncio.run(main())


def test_an_exit_handler_can_release_a_lock(flotilla_node: Node, flotilla_db: Client) -> None:
    lock = f"flotilla.Client({flotilla_node.endpoint!r}).lock('lock', ttl=600)"
    program = f"import atexit, flotilla; atexit.register({lock}.release)"
    subprocess.run([sys.executable, "-c", program], check=True)
    flotilla_db.lock("lock", timeout=WAIT_SECONDS).release()


def test_calls_on_what_is_closed_let_other_tasks_run(relay: Relay) -> None:
    async def main() -> None:
        async with AsyncClient(relay.address) as db:
            watch, session, lock = await db.watch(), await db.session(), await db.lock("lock")
        calls: list[Callable[[], Any]] = [watch.next, session.wait, lock.wait, db.session]
        for call in [*calls, db.scan().__anext__, db.election("e").observe().__anext__]:
            asyncio.get_running_loop().call_soon((ran := asyncio.Event()).set)
            with contextlib.suppress(Error, StopAsyncIteration):
                await call()
            assert ran.is_set(), call

    asyncio.run(main())


@pytest.mark.parametrize("waiting", [False, True])
def test_an_abandoned_watch_closes_its_connection(
    db: Client, flotilla_db: Client, monkeypatch: pytest.MonkeyPatch, waiting: bool
) -> None:
    opened, connect, version = list[Connection](), Connection.open, flotilla_db.put("k", "")

    async def record(self: Connection, *args: Any) -> None:
        await connect(self, *args)
        opened.append(self)

    monkeypatch.setattr(Connection, "open", record)
    if waiting:
        assert db.watch("other").next(timeout=0.01) is None
    else:
        for _ in db.watch("k", after_version=version - 1):
            break
    eventually(lambda: opened[0].socket.fileno() < 0)


def test_a_session_or_watch_has_only_one_with_block(db: Client) -> None:
    for resource in db.session(), db.watch():
        with resource:
            pass
        with pytest.raises(Error, match="start another"), resource:
            pass


@pytest.mark.parametrize("shared_session", [False, True])
def test_an_exit_without_threads_does_not_wait_for_a_frozen_node(
    relay: Relay,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    shared_session: bool,
) -> None:
    monkeypatch.setattr("flotilla._exit._EXIT_SECONDS", 0.05)
    with Client(relay.address, timeout=10 * WAIT_SECONDS) as db:
        lock = db.lock("lock", session=db.session(600)) if shared_session else db.lock("lock")
        relay.freeze()
        monkeypatch.setattr(sys, "is_finalizing", lambda: True)
        (thread := threading.Thread(target=lock.release, daemon=True)).start()
        thread.join(WAIT_SECONDS)
        assert not thread.is_alive()
    assert "takes effect after the TTL" in caplog.text
