"""The order of overlapping writes to one key.

Nodes run concurrent commits in any order, and merged writes would share a version. So a key's
writes are sent in steps, each after the previous one has ended. A step costs a round trip, and
writes share one only if their order changes neither their results nor the key's final state:

- Additions commute, unless they could give the key different expiries.
- Unconditional writes are superseded if the next write replaces all that they have done.

A backlog of unconditional writes thus takes a few steps, however long it is. A write with a
condition or a session takes a step of its own.

The replacement may fail, and leave the key with the value of any superseded write. So those return
only once they were replaced, and otherwise fail with OutcomeUnknown.

A cancelled write ends its step at once, although its request may still be on its way. An overwrite
soon afterwards therefore first repeats that request, which is applied at most once. No other write
does so, because the cancelled one would then have a lasting effect that it might not have had.

A write's timeout starts with its step. But if the step before it times out, the wait counts toward
its own timeout.
"""

import math
import re
from binascii import a2b_base64
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from . import _clock
from ._call import MIN_RETRY_SECONDS, TRANSIENT
from ._errors import Error, OutcomeUnknown, RequestAborted, Unavailable
from ._runtime import Flag
from ._types import Json

# In base64. A node may refuse a larger value, which would fail the writes that it was to replace.
_MAX_SHARED_VALUE = 4 << 20

# Returns what a call awaits, and the function that ends its wait.
Suspend = Callable[[], tuple[Awaitable[object], Callable[[], None]]]
# Sends the request of a cancelled write again, with its ID. It takes a timeout.
Repeat = Callable[[float], Awaitable[object]]


def overwrites(request: Json) -> bool:
    """Return whether a request with one write leaves no trace of earlier writes to its key."""
    return not request["conditions"] and not request["writes"][0].keys() & {"add", "keep_ttl"}


class _Write:
    resume: Callable[[], None] | None = None  # while it waits for its step

    def __init__(self, request: Json, observed: bool) -> None:
        write = request["writes"][0]
        self._put: str | None = write.get("put")
        self.ttl: int = write.get("ttl_ms", 0)
        alone = bool(request["conditions"]) or "session" in write
        self.shares = not alone and len(self._put or "") <= _MAX_SHARED_VALUE
        self.adds, self.observed = "add" in write, observed
        self.keeps_expiry = "keep_ttl" in write or (self.adds and not self.ttl)

    def leaves_integer(self) -> bool:
        put = self._put
        return put is None or (len(put) <= 24 and bool(re.fullmatch(rb"-?\d+", a2b_base64(put))))

    def replaces(self, kept_expiry: bool) -> bool:
        """Return whether it leaves no trace of earlier writes, which may have kept the expiry."""
        return self.shares and not self.adds and (kept_expiry or not self.keeps_expiry)


@dataclass
class _Superseded:
    """Writes that are applied in an unknown order."""

    kept_expiry: bool = True
    replaced: bool = False  # by a later write, once that is decided
    decided: Flag = field(default_factory=Flag)


@dataclass
class _Step:
    """Writes that are sent together."""

    of_additions: bool
    had_expiry: bool = False
    ttl: int = 0  # the first of its writes'
    running: set[_Write] = field(default_factory=set)
    superseded: _Superseded | None = None
    # What is known about the key once the step has ended. A missing key counts as an integer.
    leaves_integer: bool = True
    leaves_expiry: bool = False

    def admits(self, write: _Write) -> bool:
        """Return whether a write is an addition that commutes with those of this step."""
        same_expiry = self.had_expiry or not write.ttl or self.ttl in (0, write.ttl)
        return self.of_additions and write.adds and same_expiry

    def add(self, write: _Write) -> None:
        self.running.add(write)
        self.ttl = self.ttl or write.ttl


class _Key:
    """The writes of one key that are in progress."""

    def __init__(self) -> None:
        self.step: _Step | None = None
        self.progressed = -math.inf  # when a write last ended before its timeout
        self.timeout: Error | None = None  # the last, which explains those of the writes behind it
        # Steps are formed as late as possible, so that none relies on a write that was cancelled.
        self._waiting = OrderedDict[_Write, None]()
        self._unreplaced: list[_Superseded] = []  # the running step has their replacement

    def enter(self, write: _Write) -> bool:
        """Add a write, and return whether it may be sent now. If not, it is resumed later."""
        if self.step and (self._waiting or not self.step.admits(write)):
            self._waiting[write] = None
            return False
        self.step = self.step or _Step(write.adds)
        self.step.add(write)
        return True

    def leave(self, write: _Write, applied: bool) -> _Superseded | None:
        """Remove a write, and return what it must wait for if it was superseded."""
        if (step := self.step) is None or write not in step.running:
            del self._waiting[write]
            return None
        step.running.remove(write)
        if applied and self._unreplaced and self._is_replacement(write):
            self._decide(replaced=True)
        step.leaves_integer = step.leaves_integer and applied and write.leaves_integer()
        step.leaves_expiry |= applied and step.of_additions and write.ttl > 0
        if not step.running:
            self._start_step_after(step)
        return step.superseded

    def _is_replacement(self, write: _Write) -> bool:
        return write.replaces(all(each.kept_expiry for each in self._unreplaced))

    def _decide(self, replaced: bool) -> None:
        while self._unreplaced:
            each = self._unreplaced.pop()
            each.replaced = replaced
            each.decided.set()

    def _start_step_after(self, previous: _Step) -> None:
        first, self.step = next(iter(self._waiting), None), None
        if previous.superseded:
            self._unreplaced.append(previous.superseded)
        if first is None or not self._is_replacement(first):
            self._decide(replaced=False)
        if first is None:
            return
        step = self.step = _Step(first.adds, previous.leaves_expiry)
        count = 1 if first.adds else max(self._count_superseded(previous), 1)
        if count > 1:
            step.superseded = _Superseded()
        while write := next(iter(self._waiting), None):
            if len(step.running) >= count and not step.admits(write):
                break
            del self._waiting[write]
            step.add(write)
            if step.superseded and not write.keeps_expiry:
                step.superseded.kept_expiry = False
            if write.resume:
                write.resume()

    def _count_superseded(self, previous: _Step) -> int:
        """Return how many of the first waiting writes may run in any order, given the next one."""
        count, kept_expiry = 0, True
        adds, integers = False, previous.leaves_integer
        for seen, write in enumerate(self._waiting):
            if write.replaces(kept_expiry):
                count = seen
            adds, integers = adds or write.adds, integers and write.leaves_integer()
            # An addition fails if it meets any other value.
            if not write.shares or write.observed or (adds and not integers):
                break
            kept_expiry = kept_expiry and write.keeps_expiry
        return count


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
        self,
        request: Json,
        observed: bool,
        timeout: float,
        commit: Callable[[float], Awaitable[int]],
    ) -> int:
        """Wait for the turn of a request with one write, and commit it in the time that is left."""
        name, write = request["writes"][0]["key"], _Write(request, observed)
        if (key := self._keys.get(name)) is None:
            key = self._keys[name] = _Key()
        may_send, progressed, applied = key.enter(write), False, False
        try:
            if not may_send:
                timeout = await self._await_turn(key, write, timeout)
            progressed = True
            version = await commit(timeout)
            applied = True
        except Error as error:
            if progressed and (error.code in TRANSIENT or isinstance(error, RequestAborted)):
                key.timeout, progressed = error, False
            raise
        finally:
            if progressed:
                key.progressed = _clock.now()
            superseded = key.leave(write, applied)
            if key.step is None:
                del self._keys[name]
        if superseded:
            await self._await_replacement(superseded)
        return version

    async def _await_replacement(self, superseded: _Superseded) -> None:
        if not superseded.decided.is_set:
            decision, resume = self._suspend()
            superseded.decided.waiters.add(resume)
            await decision  # this needs no timer, because the replacement ends by its own timeout
        if not superseded.replaced:
            raise OutcomeUnknown(
                "the write was applied, but perhaps out of order, and the later one that was to "
                "replace it has not succeeded: read the key, or write it again"
            )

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
