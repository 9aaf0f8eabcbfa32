"""The runtime and the HTTP responses of AsyncClient. They need the asyncio extra."""

import asyncio
import contextlib
import socket
import threading
from collections.abc import Callable, Iterator, Sequence

from . import _clock
from ._connection import Connection, NetworkError
from ._endpoints import MAX_CONNECTIONS
from ._runtime import Flag, Release, Work, select_blocking

try:
    import h11
except ImportError as error:
    raise ImportError("AsyncClient needs h11: install flotilla-kv[asyncio]") from error

# Per event loop. A transaction that has reserved a key must be able to commit while the others
# wait for it at the node, so there are fewer retrying transactions than slots in their lane.
_LIMITS = {"call": MAX_CONNECTIONS, "keep-alive": 64, "lock": 32, "retry": 64, "retrying": 48}
# Transactions of one key commit one at a time, so a few are enough to keep the key busy.
_MAX_RETRYING_PER_KEY = 4


def _resolve(future: "asyncio.Future[bool]", result: bool) -> None:
    if not future.done():
        future.set_result(result)


async def _result(future: "asyncio.Future[bool]", timeout: float | None) -> bool:
    if timeout is None:
        return await future
    timer = future.get_loop().call_later(timeout, _resolve, future, False)
    try:
        return await future
    finally:
        timer.cancel()


async def _acquire(lock: asyncio.Lock | asyncio.Semaphore, timeout: float | None) -> bool:
    """Avoids asyncio.wait_for, which can swallow a cancellation before Python 3.12."""
    if timeout is None or not lock.locked():
        return await lock.acquire()
    task = asyncio.create_task(lock.acquire())
    try:
        await asyncio.wait([task], timeout=timeout)
    except BaseException:
        if not task.cancel() and not task.cancelled():
            lock.release()
        raise
    return not task.cancel() and task.result()


class _Mutex(asyncio.Lock):
    def __init__(self, timeout: float | None, overdue: Callable[[], None]) -> None:
        super().__init__()
        self._timeout, self._overdue = timeout, overdue
        self._turns = 0

    async def __aenter__(self) -> None:
        turns = self._turns
        while not await _acquire(self, self._timeout):
            if self._turns == turns:
                self._overdue()
            turns = self._turns
        self._turns += 1


class _ContendedKey:
    def __init__(self) -> None:
        self.transactions = 0  # that retry, or wait to
        self.slots = asyncio.Semaphore(_MAX_RETRYING_PER_KEY)


@contextlib.contextmanager
def _hottest(contended: dict[bytes, _ContendedKey], keys: set[bytes]) -> Iterator[_ContendedKey]:
    """Count a transaction for each of its keys, and yield the key with the most transactions."""
    for key in keys:
        contended.setdefault(key, _ContendedKey()).transactions += 1
    try:
        own = (contended[key] for key in sorted(keys))
        yield max(own, key=lambda each: each.transactions, default=_ContendedKey())
    finally:
        for key in keys:
            contended[key].transactions -= 1
            if not contended[key].transactions:
                del contended[key]


class AsyncioRuntime:
    """Uses whichever loop is running, so a client can be created before its loop, or a fork."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()
        self._thread = threading.local()

    async def wait(self, timeout: float | None, *flags: Flag) -> bool:
        loop = asyncio.get_running_loop()
        woken = loop.create_future()

        def wake() -> None:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(_resolve, woken, True)

        try:
            for flag in flags:
                flag.waiters.add(wake)
            if not any(flag.is_set for flag in flags):
                await _result(woken, timeout)
            return any(flag.is_set for flag in flags)
        finally:
            for flag in flags:
                flag.waiters.discard(wake)

    async def select(self, sockets: Sequence[socket.socket], write: bool, timeout: float) -> bool:
        loop = asyncio.get_running_loop()
        ready = loop.create_future()
        add = loop.add_writer if write else loop.add_reader
        remove = loop.remove_writer if write else loop.remove_reader
        try:
            for each in sockets:
                add(each.fileno(), _resolve, ready, True)
        except NotImplementedError:
            raise RuntimeError("on Windows, AsyncClient needs asyncio.SelectorEventLoop") from None
        try:
            # After a stall, uvloop runs the timers before it polls.
            return await _result(ready, timeout) or select_blocking(sockets, write, 0)
        finally:
            for each in sockets:
                remove(each.fileno())

    def spawn(self, work: Work, name: str) -> None:
        task = asyncio.get_running_loop().create_task(work(), name=f"flotilla {name}")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def stop(self) -> None:
        await asyncio.sleep(0)  # a task that has not started would skip its cleanup
        loop = asyncio.get_running_loop()
        if tasks := [task for task in self._tasks.copy() if task.get_loop() is loop]:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    def mutex(
        self, timeout: float | None = None, overdue: Callable[[], None] = lambda: None
    ) -> _Mutex:
        return _Mutex(timeout, overdue)

    def slot(self, lane: str) -> asyncio.Semaphore:
        loop = asyncio.get_running_loop()
        if getattr(self._thread, "loop", None) is not loop:
            self._thread.loop, self._thread.contended = loop, {}
            self._thread.slots = {name: asyncio.Semaphore(n) for name, n in _LIMITS.items()}
        slots: asyncio.Semaphore = self._thread.slots[lane]
        return slots

    async def admit_retry(self, keys: set[bytes], timeout: float, first: bool) -> Release | None:
        shared = self.slot("retrying")
        with contextlib.ExitStack() as held:
            key = held.enter_context(_hottest(self._thread.contended, keys))
            # After an isolated conflict, the next attempt will probably succeed without a slot.
            deadline = _clock.now() + (0 if first and key.transactions <= 1 else timeout)
            # A hot key's backlog waits for that key's slots, so keys take turns at the shared ones.
            for slots in key.slots, shared:
                if not await _acquire(slots, deadline - _clock.now()):
                    return None
                held.callback(slots.release)
            return held.pop_all().close

    def caller(self) -> object:
        try:
            return asyncio.current_task()
        except RuntimeError:  # a thread without a loop has a copy of a task's context
            return None


# Only a request's method matters for reading the response.
_POST = h11.Request(method="POST", target="/", headers=[("Host", "node")])


class AsyncioResponse:
    """Implements _connection.Response."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._http = h11.Connection(h11.CLIENT)
        self._http.send_with_data_passthrough(_POST)
        self._headers: dict[bytes, bytes] = {}
        self._body = bytearray()

    async def status(self) -> int:
        while not isinstance(event := await self._next_event(), h11.Response):
            pass
        self._headers = {name.lower(): value for name, value in event.headers.raw_items()}
        return event.status_code

    def header(self, name: str) -> str:
        return self._headers.get(name.encode(), b"").decode("latin1")

    async def read(self) -> bytes:
        while await self._read_more():
            pass
        return bytes(self._body)

    async def readline(self) -> bytes:
        searched = 0
        while not (end := self._body.find(b"\n", searched) + 1):
            searched = len(self._body)
            if not await self._read_more():
                return b""
        line = bytes(self._body[:end])
        del self._body[:end]
        return line

    def keeps_alive(self) -> bool:
        return self._http.their_state is h11.DONE

    async def _read_more(self) -> bool:
        if isinstance(event := await self._next_event(), h11.Data):
            self._body += event.data
            return True
        return False

    async def _next_event(self) -> object:
        try:
            while (event := self._http.next_event()) is h11.NEED_DATA:
                self._http.receive_data(await self._connection.receive())
        except h11.RemoteProtocolError as error:
            if self._http.trailing_data[1]:
                raise NetworkError("the connection was closed before the response ended") from error
            raise NetworkError(f"{error!s:.100}; is this a node's --api port?") from error
        return event
