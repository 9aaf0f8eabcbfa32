"""Recognizes signal handlers, which run inside whatever code they interrupt.

The interpreter passes a handler a number and its caller's frame, which other calls hardly ever do.

quit() does not wait for the call that the handler has interrupted, which then fails as after
close().
"""

import inspect
import itertools
import traceback
from types import CodeType, FrameType


def _is_handler(frame: FrameType, caller: FrameType) -> bool:
    code = frame.f_code
    variadic = bool(code.co_flags & inspect.CO_VARARGS)
    if code.co_argcount < 2 and not variadic:
        return False
    values = frame.f_locals
    arguments = [values.get(name) for name in code.co_varnames[: code.co_argcount]]
    if variadic:
        rest = values.get(code.co_varnames[code.co_argcount + code.co_kwonlyargcount])
        arguments += rest if isinstance(rest, tuple) else ()
    return any(isinstance(a, int) and b is caller for a, b in itertools.pairwise(arguments))


def in_handler(since: CodeType) -> bool:
    """Return whether a handler has been entered since the innermost call of a function."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_back is not None and frame.f_code is not since:
        if _is_handler(frame, frame.f_back):
            return True
        frame = frame.f_back
    return False


def from_handler(error: BaseException) -> bool:
    """Return whether a handler has raised an exception."""
    frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
    return any(_is_handler(frame, caller) for caller, frame in itertools.pairwise(frames))
