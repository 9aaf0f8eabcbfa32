"""The calls in progress, for which quit waits."""

from collections.abc import Awaitable, Callable

from . import _clock
from ._errors import InvalidArgument
from ._runtime import Flag, idle
from ._transport import Transport


class Drain:
    """Tracks the calls in progress.

    Args:
        nested: Returns whether the caller is the function of a transaction or view, which must
            be able to finish.
    """

    def __init__(self, transport: Transport, nested: Callable[[], bool]) -> None:
        self._transport, self._nested = transport, nested
        self._callers: dict[_Call, object] = {}
        self._draining = False
        self._waiters: dict[Flag, int] = {}  # with the number of calls that each does not wait for
        self._progressed = 0.0

    def call(self) -> "_Call":
        """Return the context in which a call runs."""
        return _Call(self)

    async def enter(self, call: "_Call") -> None:
        runtime = self._transport.runtime
        self._callers[call] = runtime.caller()  # first, so that a call is either awaited or refused
        if self._draining and not self._nested():
            self.leave(call, progressed=False)
            await idle(runtime)
            raise InvalidArgument("the client is closed")

    def leave(self, call: "_Call", progressed: bool) -> None:
        del self._callers[call]
        if self._draining:
            if progressed:
                self._progressed = _clock.now()
            for drained, own in self._waiters.copy().items():
                if len(self._callers) <= own:
                    drained.set()

    async def wait(self) -> None:
        """Refuse new calls, and wait for the others until none has ended for a whole timeout."""
        transport, runtime = self._transport, self._transport.runtime
        await runtime.wait(0)  # tasks that were just created have not begun their calls
        # The caller's own calls, such as one that a signal handler has interrupted, cannot end now.
        own = list(self._callers.copy().values()).count(runtime.caller())
        self._waiters[drained := Flag()] = own
        self._draining, self._progressed = True, _clock.now()
        try:
            while len(self._callers) > own:
                left = self._progressed + transport.timeout - _clock.now()
                if left <= 0 or await runtime.wait(left, drained, transport.closed):
                    break
        finally:
            del self._waiters[drained]


class _Call:
    def __init__(self, drain: Drain) -> None:
        self._drain = drain

    def __aenter__(self) -> Awaitable[None]:
        return self._drain.enter(self)

    async def __aexit__(self, *_: object) -> None:
        self._drain.leave(self, progressed=True)
