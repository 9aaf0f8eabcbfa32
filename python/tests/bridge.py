"""Gives AsyncClient the interface of Client, so that one suite tests both."""

import asyncio
import inspect
import threading
from collections.abc import Callable
from typing import Any, cast

import flotilla

_loop = asyncio.new_event_loop()
threading.Thread(target=_loop.run_forever, daemon=True).start()


def _outward(value: Any) -> Any:
    is_async = type(value).__name__.startswith("Async") or hasattr(type(value), "__anext__")
    if inspect.isfunction(value) or inspect.ismethod(value):
        return lambda *args, **kwargs: _call(value, *args, **kwargs)
    return _Blocking(value) if is_async else value


def _inward(value: Any) -> Any:
    if not inspect.isfunction(value):
        return value.inner if isinstance(value, _Blocking) else value

    async def in_thread(*args: Any) -> Any:
        return await asyncio.to_thread(value, *map(_outward, args))

    vars(in_thread)["__signature__"] = inspect.signature(value)
    return in_thread


def _call(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    async def on_loop() -> Any:
        result = function(*map(_inward, args), **{k: _inward(v) for k, v in kwargs.items()})
        return await result if inspect.isawaitable(result) else result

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
