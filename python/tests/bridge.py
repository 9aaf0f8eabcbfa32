"""Gives AsyncClient the interface of Client, so that one suite tests both."""

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from typing import Any, cast

import flotilla

_loop = asyncio.new_event_loop()
threading.Thread(target=_loop.run_forever, daemon=True).start()
# The thread of a transaction's function has a queue, so that its calls run in the function's task.
_thread = threading.local()


def _outward(value: Any) -> Any:
    is_async = type(value).__name__.startswith("Async") or hasattr(type(value), "__anext__")
    if inspect.isfunction(value) or inspect.ismethod(value):
        return lambda *args, **kwargs: _call(value, *args, **kwargs)
    return _Blocking(value) if is_async else value


def _inward(value: Any) -> Any:
    if not inspect.isfunction(value):
        return value.inner if isinstance(value, _Blocking) else value

    async def in_thread(*args: Any) -> Any:
        calls = asyncio.Queue[tuple[Awaitable[Any], Future[Any]] | None]()

        def run() -> Any:
            _thread.calls = calls
            try:
                return value(*map(_outward, args))
            finally:
                del _thread.calls
                _loop.call_soon_threadsafe(calls.put_nowait, None)

        result = asyncio.ensure_future(asyncio.to_thread(run))
        while call := await calls.get():
            try:
                call[1].set_result(await call[0])
            except Exception as error:
                call[1].set_exception(error)
        return await result

    vars(in_thread)["__signature__"] = inspect.signature(value)
    return in_thread


def _call(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    async def on_loop() -> Any:
        result = function(*map(_inward, args), **{k: _inward(v) for k, v in kwargs.items()})
        return await result if inspect.isawaitable(result) else result

    if calls := getattr(_thread, "calls", None):
        _loop.call_soon_threadsafe(calls.put_nowait, (on_loop(), done := Future[Any]()))
        return _outward(done.result())
    return _outward(asyncio.run_coroutine_threadsafe(on_loop(), _loop).result())


class _Blocking:
    def __init__(self, inner: Any) -> None:
        self.inner = inner

    def __getattr__(self, name: str) -> Any:
        return _outward(getattr(self.inner, name))

    def __enter__(self) -> Any:
        return _call(self.inner.__aenter__)

    def __exit__(self, *error: object) -> None:
        _call(self.inner.__aexit__, *error)

    def __iter__(self) -> "_Blocking":
        return self

    def __next__(self) -> Any:
        try:
            return _call(self.inner.__anext__)
        except StopAsyncIteration:
            raise StopIteration from None


def connect_async(*args: Any, **kwargs: Any) -> flotilla.Client:
    return cast(flotilla.Client, _Blocking(flotilla.AsyncClient(*args, **kwargs)))
