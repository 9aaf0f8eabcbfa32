"""What differs between threads and asyncio.

All logic is written once, as coroutines that wait only through a Runtime. The methods of the
blocking runtime never suspend, so its coroutines finish in one step, without an event loop.

State that calls share has no locks: a fork or a signal handler could find one held, and hang.
"""

import logging
import select
import socket
import sys
import threading
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Any, Literal, Protocol, TypeVar

T = TypeVar("T")
Work = Callable[[], Coroutine[Any, Any, None]]
# Calls wait only for others of their own lane.
Lane = Literal["call", "retry", "keep-alive", "lock"]
Release = Callable[[], None]

_IDLE_SECONDS = 0.005

log = logging.getLogger("flotilla")
log.addHandler(logging.NullHandler())


class Flag:
    """An event that any thread or signal handler can set, once."""

    def __init__(self) -> None:
        self.is_set = False
        self.waiters: set[Callable[[], object]] = set()

    def set(self) -> None:
        self.is_set = True
        for wake in self.waiters.copy():
            wake()


class Runtime(Protocol):
    async def wait(self, timeout: float | None, *flags: Flag) -> bool:
        """Wait until one of the flags is set, and return whether that is so."""

    async def select(self, sockets: Sequence[socket.socket], write: bool, timeout: float) -> bool:
        """Wait until one of the sockets is ready, and return whether that is so."""

    def spawn(self, work: Work, name: str) -> None:
        """Run work in the background."""

    async def stop(self) -> None:
        """Cancel the background work, if it cannot be left to end by itself."""

    def mutex(
        self, timeout: float | None = None, overdue: Callable[[], None] = lambda: None
    ) -> AbstractAsyncContextManager[Any]:
        """Return a new mutex that may be held while waiting.

        A waiter calls overdue, which may raise, whenever one turn has lasted for timeout.
        """

    def slot(self, lane: Lane) -> AbstractAsyncContextManager[Any]:
        """Return what limits the number of calls in progress."""

    async def admit_retry(self, keys: set[bytes], timeout: float, first: bool) -> Release | None:
        """Wait until one more transaction may queue at a node. Return None after the timeout.

        It may have conflicted on any of the keys. first says that it has conflicted only once.
        """

    def caller(self) -> object:
        """Return what identifies the current thread or task."""


async def idle(runtime: Runtime) -> None:
    """Pause a call on something closed. A loop of such calls would starve all other tasks."""
    await runtime.wait(_IDLE_SECONDS)


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that uses the blocking runtime."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise AssertionError("a coroutine of the blocking runtime was suspended")


def select_blocking(sockets: Sequence[socket.socket], write: bool, timeout: float) -> bool:
    timeout = max(timeout, 0)
    if not hasattr(select, "poll"):  # Windows; elsewhere, select fails for descriptors above 1023
        readers, writers = ((), sockets) if write else (sockets, ())
        return any(select.select(readers, writers, sockets, timeout))
    poll = select.poll()
    for each in sockets:
        poll.register(each, select.POLLOUT if write else select.POLLIN)
    return bool(poll.poll(timeout * 1000))


class _Mutex:
    def __init__(self, timeout: float | None, overdue: Callable[[], None]) -> None:
        self._overdue = overdue
        self._timeout = min(timeout or -1, threading.TIMEOUT_MAX)
        self._lock = threading.RLock()
        self._turns = 0

    async def __aenter__(self) -> None:
        turns = self._turns
        while not self._lock.acquire(timeout=self._timeout):
            if self._turns == turns:
                self._overdue()
            turns = self._turns
        self._turns += 1

    async def __aexit__(self, *_: object) -> None:
        self._lock.release()


class BlockingRuntime:
    _thread = threading.local()  # shared, because a transaction can pass between clients

    async def wait(self, timeout: float | None, *flags: Flag) -> bool:
        woken, once = threading.Lock(), threading.Lock()
        woken.acquire()

        def wake() -> None:
            if once.acquire(blocking=False):
                woken.release()

        seconds = -1 if timeout is None or timeout >= threading.TIMEOUT_MAX else max(timeout, 0)
        try:
            for flag in flags:
                flag.waiters.add(wake)
            return any(flag.is_set for flag in flags) or woken.acquire(timeout=seconds)
        finally:
            for flag in flags:
                flag.waiters.discard(wake)

    async def select(self, sockets: Sequence[socket.socket], write: bool, timeout: float) -> bool:
        return select_blocking(sockets, write, timeout)

    def spawn(self, work: Work, name: str) -> None:
        if sys.is_finalizing():  # before Python 3.12, start would hang
            raise RuntimeError("the interpreter is shutting down")
        threading.Thread(target=lambda: run(work()), name=f"flotilla {name}", daemon=True).start()

    async def stop(self) -> None:
        pass

    def mutex(
        self, timeout: float | None = None, overdue: Callable[[], None] = lambda: None
    ) -> AbstractAsyncContextManager[Any]:
        return _Mutex(timeout, overdue)

    def slot(self, lane: Lane) -> AbstractAsyncContextManager[Any]:
        return nullcontext()  # each call needs a thread

    async def admit_retry(self, keys: set[bytes], timeout: float, first: bool) -> Release | None:
        return lambda: None

    def caller(self) -> object:
        # Idents are reused, and greenlets share a local that predates gevent's patches.
        return threading.get_ident(), self._thread.__dict__.setdefault("token", object())
