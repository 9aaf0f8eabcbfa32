"""A client recovers by itself, however it is called, and names the true cause if it cannot."""

import asyncio
import contextlib
import errno
import os
import signal
import socket
import time
from collections.abc import Awaitable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import pytest
from helpers import NEVER, WAIT_SECONDS, Connect, Relay
from test_batches import Gateway, error, run, until

import flotilla
from flotilla import AsyncClient, Client, Transaction, _asyncio_batch, _clock
from flotilla._asyncio import _LIMITS
from flotilla.testing import Node

DEADLINE = 0.15
# Enough for a busy machine to answer a few calls in time.
ROUNDS = 100


@pytest.fixture
def gateway(flotilla_node: Node, flotilla_db: Client) -> Iterator[Gateway]:
    with contextlib.closing(Gateway(flotilla_node.endpoint)) as gateway:
        yield gateway


@pytest.fixture
def never_overdue(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flotilla._call._OVERDUE_SECONDS", NEVER)


def prefer_first(db: Client | AsyncClient) -> None:
    db._transport.route.pool.targets()[0].failed = -2
    db._transport.clusters.bound = True  # or a survey could find it slow


async def in_time(call: Awaitable[object], seconds: float = DEADLINE) -> bool:
    try:
        await asyncio.wait_for(call, seconds)
    except asyncio.TimeoutError:
        return False
    return True


@pytest.mark.usefixtures("never_overdue")
@pytest.mark.parametrize("seconds", [DEADLINE, 0.05])
@pytest.mark.parametrize("kind", ["get", "put", "batched", "transaction", "watch"])
def test_cancelled_calls_leave_a_frozen_node(
    relay: Relay, flotilla_node: Node, kind: str, seconds: float
) -> None:
    async def test(db: AsyncClient) -> None:
        async def call() -> None:
            if kind == "watch":
                await (await db.watch("k")).close()
            elif kind == "transaction":
                await db.transact(lambda tx: tx.get("k"))
            else:
                await (db.put("k", "") if kind == "put" else db.get("k"))

        prefer_first(db)
        await db.get("k")
        relay.freeze()
        if kind == "batched":  # no call is the only one
            assert db._transport.batcher
            db._transport.batcher().calls += 1
        for _ in range(ROUNDS):
            calls = (in_time(call(), seconds) for _ in range(3 if kind == "batched" else 1))
            if any(await asyncio.gather(*calls)):
                return
        pytest.fail("the client stays with the frozen node")

    run(test, relay.address, flotilla_node.endpoint)


@pytest.mark.usefixtures("never_overdue")
def test_interrupted_calls_leave_a_frozen_node(relay: Relay, flotilla_node: Node) -> None:
    def interrupt(*_: object) -> None:
        raise TimeoutError

    previous = signal.signal(signal.SIGALRM, interrupt)
    with Client([relay.address, flotilla_node.endpoint], timeout=NEVER) as db:
        prefer_first(db)
        db.get("k")
        relay.freeze()
        try:
            for _ in range(ROUNDS):
                with contextlib.suppress(TimeoutError):
                    signal.setitimer(signal.ITIMER_REAL, DEADLINE)
                    db.get("k")
                    signal.setitimer(signal.ITIMER_REAL, 0)
                    return
        finally:
            signal.signal(signal.SIGALRM, previous)
    pytest.fail("the client stays with the frozen node")


@pytest.mark.usefixtures("never_overdue")
def test_cancelled_calls_do_not_try_every_dead_connection(relay: Relay) -> None:
    async def test(db: AsyncClient) -> None:
        async def scan() -> None:
            assert not [row async for row in db.scan("k")]

        await asyncio.gather(*(scan() for _ in range(40)))
        dead = relay.forgotten = relay.connections
        while relay.connections == dead:
            await in_time(db.get("k"))
            failed.append(True)
        assert len(failed) < dead / 2

    failed: list[bool] = []
    run(test, relay.address)


@pytest.mark.usefixtures("never_overdue")
def test_cancelled_calls_do_not_leave_a_node_that_answers_others(
    gateway: Gateway, relay: Relay
) -> None:
    async def test(db: AsyncClient) -> None:
        prefer_first(db)
        stuck = [asyncio.ensure_future(db.get("stuck")) for _ in range(3)]
        await until(lambda: len(gateway.keys_in()) == len(stuck))
        await asyncio.sleep(DEADLINE)
        await db.get("k")
        for task in stuck:
            task.cancel()
        await asyncio.wait(stuck)
        await db.get("k")

    run(test, gateway.address, relay.address)
    assert relay.connections == 0


@pytest.mark.parametrize("code", [errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.ENETUNREACH])
def test_a_sent_write_may_be_applied_whatever_the_socket_says(
    connect: Connect, relay: Relay, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    db, receive, send = connect(relay.address), socket.socket.recv, socket.socket.send
    sent: list[socket.socket] = []

    def note(self: socket.socket, data: bytes) -> int:
        if b"/v1/commit" in bytes(data) or b"/v1/batch" in bytes(data):
            sent.append(self)
            db._transport.close()  # there is no further attempt
        return send(self, data)

    def fail(self: socket.socket, size: int) -> bytes:
        if self in sent:
            raise OSError(code, os.strerror(code))
        return receive(self, size)

    monkeypatch.setattr(socket.socket, "send", note)
    monkeypatch.setattr(socket.socket, "recv", fail)
    with pytest.raises(flotilla.OutcomeUnknown):
        db.add("n", 1)


@pytest.mark.parametrize("frozen_now", [True, False])
def test_a_fake_clock_does_not_stop_timeouts(
    relay: Relay, monkeypatch: pytest.MonkeyPatch, frozen_now: bool
) -> None:
    with ThreadPoolExecutor(1) as pool, Client(relay.address) as db:
        monkeypatch.setattr(time, "monotonic", lambda: 2e9)  # as freezegun does
        db.put("k", "")
        if not frozen_now:
            monkeypatch.undo()
        relay.freeze()
        db._transport.timeout = 0.2
        call = pool.submit(db.get, "k")
        try:
            assert isinstance(call.exception(WAIT_SECONDS / 6), flotilla.Unavailable)
        finally:
            relay.close()


@pytest.mark.parametrize("reader", ["transaction", "client"])
def test_an_outage_is_not_blamed_on_nested_transactions(
    connect: Connect, relay: Relay, reader: str
) -> None:
    db = connect(relay.address, timeout=0.2)
    relay.freeze()

    @db.transactional
    def credit(tx: Transaction) -> None:
        source = tx if reader == "transaction" else db
        with contextlib.suppress(flotilla.Unavailable):
            source.get("k")
        source.get("k")

    def outer(tx: Transaction) -> None:
        with ThreadPoolExecutor(2) as pool:
            calls = [pool.submit(credit, tx) for _ in range(2)]
        assert {type(call.exception()) for call in calls} == {flotilla.Unavailable}

    db.transact(outer)


def test_nested_transactions_wait_for_one_that_keeps_reading(db: Client) -> None:
    db._transport.timeout = 1

    @db.transactional
    def read(tx: Transaction, seconds: float) -> None:
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            tx.no_conflict.get("k")

    def outer(tx: Transaction) -> None:
        def first(_: Transaction) -> Any:
            second = pool.submit(read, tx, 0)
            read(1.3)
            return second

        with ThreadPoolExecutor(1) as pool:
            db.transact(first).result()

    db.transact(outer)


@pytest.mark.parametrize("size", [0, 20_000], ids=["batched", "plain"])
@pytest.mark.parametrize("code", ["REQUEST_ABORTED", "CONFLICT"])
def test_a_wait_in_the_queue_leaves_time_for_a_retry(
    gateway: Gateway, monkeypatch: pytest.MonkeyPatch, size: int, code: str
) -> None:
    timeout, hour = 600, 3600
    skipped, real = [0], _clock.now
    monkeypatch.setattr(_clock, "now", lambda: real() + skipped[0])
    monkeypatch.setattr("flotilla._transport._VERSION_SECONDS", 2 * hour)
    monkeypatch.setattr("flotilla._transport._SINGLE_USE_VERSION_SECONDS", 2 * hour)
    monkeypatch.setattr(_asyncio_batch, "_SPARE_SLOTS", 0)
    monkeypatch.setitem(_LIMITS, "call", 0)
    limits = replace(_asyncio_batch._FIRST, active_calls=0)
    failures = [error(code)]
    gateway.inject = lambda key: failures.pop() if key == b"k" and failures else None
    gateway.inject_plain = gateway.inject

    async def test(db: AsyncClient) -> None:
        await db.get("first")
        assert db._transport.batcher
        batcher: Any = db._transport.batcher()
        batcher.calls += 1  # no call is the only one
        batcher._first._limits = limits
        write = asyncio.ensure_future(db.transact(lambda tx: tx.put("k", bytes(size))))
        await asyncio.sleep(0)
        skipped[0] = hour
        await db._transport.call("read", {}, lane="retry")  # the cluster keeps answering
        batcher._first._limits = _asyncio_batch._FIRST
        db._transport.runtime.slot("call").release()  # type: ignore[attr-defined]
        await write
        assert not failures

    run(test, gateway.address, timeout=timeout)


@pytest.mark.parametrize("endpoint", ["localhost", "http://localhost", "localhost:80"])
def test_an_endpoint_without_a_port_gets_a_suggestion(
    connect: Connect, relay: Relay, monkeypatch: pytest.MonkeyPatch, endpoint: str
) -> None:
    found = socket.getaddrinfo("127.0.0.1", relay.port, 0, socket.SOCK_STREAM)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: found)
    relay.reply = b"HTTP/1.1 404 No\r\nContent-Length: 0\r\n\r\n"
    with pytest.raises(flotilla.Unavailable) as failure:
        connect(endpoint).get("k")
    assert ("localhost:7241" in str(failure.value)) == (endpoint != "localhost:80")
