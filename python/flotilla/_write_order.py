"""The order of overlapping writes to one key.

Nodes run concurrent commits in any order, and merged writes would share a version. So a key's
writes are sent in steps, each after the previous one has ended. Writes share a step only if their
order cannot change the key's final state. A step costs a round trip, so a key whose backlog grows
is hot: it gives up the order until it is idle.

- A write with a condition, keep_ttl or a session is a step of its own.
- Any number of other consecutive puts and deletes take two steps at most. The last is applied
  last.
- Any number of consecutive additions with the same TTL, or with none, take one.

A key with more than five unfinished steps is hot. A write's timeout starts with its step. But if
the step before it times out, the wait counts toward its own timeout.
"""

import math
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from . import _clock
from ._call import MIN_RETRY_SECONDS, TRANSIENT
from ._errors import Error, RequestAborted, Unavailable
from ._types import Json

# With more steps, including the running one, a key is hot.
_MAX_STEPS = 5
_OVERWRITE = "overwrite"

# Returns what a call awaits, and the function that ends its wait.
Suspend = Callable[[], tuple[Awaitable[object], Callable[[], None]]]


def _kind_of(request: Json) -> str | None:
    """Return what the writes of a step have in common, or None if the write shares no step."""
    write = request["writes"][0]
    if request["conditions"] or "keep_ttl" in write or "session" in write:
        return None
    return f"add {write.get('ttl_ms', 0)}" if "add" in write else _OVERWRITE


class _Write:
    resume: Callable[[], None] | None = None  # while it waits

    def start(self) -> None:
        if self.resume:
            self.resume()


class _Step(NamedTuple):
    kind: str | None
    writes: dict[_Write, None]  # in call order


class _Key:
    """The writes of one key that are in progress."""

    def __init__(self) -> None:
        self.steps: list[_Step] = []  # the first is running, and none is empty
        self.progressed = -math.inf  # when a write last ended before its timeout
        self.timeout: Error | None = None  # the last, which explains those of the writes behind it
        self._hot = False

    def enter(self, write: _Write, kind: str | None) -> bool:
        """Add a write, and return whether it may be sent now. If not, it is started later."""
        steps = self.steps
        continues_run = kind is not None and bool(steps) and steps[-1].kind == kind
        if self._hot or (continues_run and kind != _OVERWRITE):
            steps[-1].writes[write] = None
        else:
            # This write replaces the last two steps' values, so their order has ceased to matter.
            if continues_run and len(steps) > 1 and steps[-2].kind == kind:
                self._merge_last_step()
            steps.append(_Step(kind, {write: None}))
            self._hot = len(steps) > _MAX_STEPS
            while self._hot and len(steps) > 1:
                self._merge_last_step()
        return len(steps) == 1

    def leave(self, write: _Write) -> None:
        steps, index = self.steps, 0
        while write not in steps[index].writes:
            index += 1
        del steps[index].writes[write]
        if not steps[index].writes:
            del steps[index]
            if steps and index == 0:
                for following in steps[0].writes:
                    following.start()

    def _merge_last_step(self) -> None:
        writes = self.steps.pop().writes
        self.steps[-1].writes.update(writes)
        if len(self.steps) == 1:
            for write in writes:
                write.start()


class WriteOrder:
    """Orders the writes of one event loop, or of one batch of the blocking client.

    Args:
        silent_timeouts: After this many timeouts without an answer for a key, its waiting writes
            fail unsent.
    """

    def __init__(self, suspend: Suspend, silent_timeouts: int) -> None:
        self._suspend, self._silent_timeouts = suspend, silent_timeouts
        self._keys: dict[str, _Key] = {}

    async def run(
        self, request: Json, timeout: float, commit: Callable[[float], Awaitable[int]]
    ) -> int:
        """Wait for the turn of a request with one write, and commit it in the time that is left."""
        name, write = request["writes"][0]["key"], _Write()
        if (key := self._keys.get(name)) is None:
            key = self._keys[name] = _Key()
        may_send, progressed = key.enter(write, _kind_of(request)), False
        try:
            if not may_send:
                timeout = await self._await_turn(key, write, timeout)
            progressed = True
            return await commit(timeout)
        except Error as error:
            if progressed and (error.code in TRANSIENT or isinstance(error, RequestAborted)):
                key.timeout, progressed = error, False
            raise
        finally:
            if progressed:
                key.progressed = _clock.now()
            key.leave(write)
            if not key.steps:
                del self._keys[name]

    async def _await_turn(self, key: _Key, write: _Write, timeout: float) -> float:
        queued = _clock.now()
        turn, write.resume = self._suspend()
        await turn  # this needs no timer, because each write ahead ends by its own timeout
        # Behind a stuck write the wait counts, or each step would take another timeout.
        if (cause := key.timeout) is None:
            return timeout
        left = max(queued, key.progressed) + self._silent_timeouts * timeout - _clock.now()
        if left < min(timeout / 2, MIN_RETRY_SECONDS):
            raise Unavailable(
                f"the write was not sent, because an earlier one to its key has timed out: {cause}"
            ) from cause
        return min(left, timeout)
