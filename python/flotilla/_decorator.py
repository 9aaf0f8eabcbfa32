"""Where the transactional decorator puts the transaction among a function's arguments."""

import functools
import inspect
from collections.abc import Callable
from typing import Any, ParamSpec, Protocol, TypeVar, overload

P = ParamSpec("P")
R = TypeVar("R")
T_co = TypeVar("T_co", covariant=True)
X_contra = TypeVar("X_contra", contravariant=True)


class Transactional(Protocol[X_contra, P, T_co]):
    """The type of a decorated function, which can be called with or without a transaction."""

    __name__: str
    __qualname__: str

    @overload
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T_co: ...
    @overload
    def __call__(self, tx: X_contra, /, *args: P.args, **kwargs: P.kwargs) -> T_co: ...


class Decorated:
    """A function that takes a transaction first, or after self or cls.

    Names decide that, because a descriptor would not see self through other decorators.
    """

    def __init__(self, function: Callable[..., Any]) -> None:
        if isinstance(function, classmethod | staticmethod):
            raise TypeError(f"put @{type(function).__name__} above @transactional")
        self._function = function
        try:
            self._signature = inspect.signature(function)
        except ValueError:  # some built-in functions have none
            self._signature = inspect.signature(lambda *args, **kwargs: None)
        first, second, *_ = [*self._signature.parameters, "", ""]
        scope = getattr(function, "__qualname__", "").rpartition(".")[0]
        in_class = scope and not scope.endswith(">") and not inspect.ismethod(function)
        self._index = 1 if first in ("self", "cls") or (in_class and second == "tx") else 0
        self._name = (first, second)[self._index]

    def bind(
        self, kind: type[R], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[R | None, Callable[[Any], Any]]:
        """Return the transaction that the caller has passed, if any, and the function to run."""
        before, after = args[: self._index], args[self._index :]
        given = None
        if after and isinstance(after[0], kind):
            given, after = after[0], after[1:]
        elif isinstance(kwargs.get(self._name), kind):
            given = kwargs.pop(self._name)

        def bound(tx: R) -> Any:
            return self._function(*before, tx, *after, **kwargs)

        return given, named(bound, self._function)

    def describe(self, wrapper: Any) -> Any:
        """Give a wrapper the function's name, and a signature from which frameworks can call it."""
        kept = [
            parameter
            for i, parameter in enumerate(self._signature.parameters.values())
            if i != self._index or parameter.kind is parameter.VAR_POSITIONAL
        ]
        functools.update_wrapper(wrapper, self._function)
        wrapper.__signature__ = self._signature.replace(parameters=kept)
        return wrapper


def named(wrapper: Callable[P, R], function: object) -> Callable[P, R]:
    """Give a wrapper the name by which errors refer to a function."""
    wrapper.__qualname__ = getattr(function, "__qualname__", "a function")
    return wrapper


def check_finished(result: object) -> None:
    """Refuse a result that would use its transaction after the commit."""
    if inspect.iscoroutine(result) or inspect.isgenerator(result):
        result.close()
    elif not inspect.isasyncgen(result):
        return
    raise TypeError(
        "the function must finish its work before it returns: it cannot return a generator "
        "or a coroutine, and only AsyncClient accepts an async function"
    )
