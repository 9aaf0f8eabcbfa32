"""Sessions, and their keep-alives."""

import logging
import os
import sys
import time

from . import _clock
from ._errors import Error, SessionEnded
from ._exit import finish, interrupted
from ._runtime import Flag, idle, log
from ._transport import ExitTimeout, Transport, read_lane
from ._types import Duration, to_millis, to_timeout
from ._wait_queue import Waiter, delete_keys, verify

# The clocks of the client and of a node may each run 2.5% fast or slow.
_TRUSTED_SHARE = 0.95
# Bounds how long it takes to notice that someone else has ended the session.
_MAX_INTERVAL_SECONDS = 5.0
_MAX_OVERDUE_SECONDS = 3.0


def _now() -> float:
    """Return a monotonic time that includes the machine's sleep."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    if sys.platform == "darwin":
        return time.clock_gettime(time.CLOCK_MONOTONIC)
    return _clock.now()


class AsyncSession:
    """A live process; see Client.session. Keys that are put with it are deleted when it ends.

    A paused process may notice the end too late. A write is safe from that if its transaction also
    puts a key with the session, because that fails with SessionEnded.

    It belongs to the process that has started it. In a forked child it is not alive, and closing
    it does nothing.
    """

    def __init__(self, transport: Transport, session_id: int, ttl: float) -> None:
        self.id = session_id
        self._transport, self._ttl = transport, ttl
        self._pid = os.getpid()
        self._until = 0.0
        self._ended = Flag()
        self._abandoned = False  # its keep-alives have stopped with its client or event loop
        self._exited = False
        # What a node has reported when this process ended it.
        self._missing = False  # it had ended before
        self._overwritten: int | None = None  # its keys that were overwritten or deleted
        self._holders: set[Waiter] = set()  # its locks and leaderships
        self._waiters: set[Waiter] = set()  # those that were given it, until they have left
        self._verifying = False
        self._failure = "the process or its event loop was paused"

    @classmethod
    async def _start(cls, transport: Transport, ttl: Duration, name: str) -> "AsyncSession":
        ttl_ms, deadline = to_millis(ttl), _clock.now() + transport.timeout
        while True:
            asked = _now()
            created = await transport.call("create-session", {"ttl_ms": ttl_ms, "name": name})
            transport.note_round_trip(_now() - asked)
            session = cls(transport, int(created["session"]), ttl_ms / 1000)
            session._until = asked + session._ttl * _TRUSTED_SHARE
            try:
                if not session._pause():  # the creation has taken much of the TTL
                    await session._keep_alive(transport.timeout)
                break
            except SessionEnded:
                if _clock.now() >= deadline:
                    raise
        try:
            transport.on_close.add(session._abandon)
            transport.clusters.sessions.add(session._renew)
            if transport.closed.is_set:
                session._abandon()
            transport.runtime.spawn(session._run, f"session {session.id}")
        except BaseException:
            session._end("its start was interrupted", logging.INFO)
            raise
        return session

    @property
    def alive(self) -> bool:
        """False once the session has ended, or may have."""
        if _now() >= self._until:
            self._end(f"no keep-alive was acknowledged within the TTL: {self._failure}")
        return self._pid == os.getpid() and not self._ended.is_set

    async def wait(self, timeout: Duration | None = None) -> bool:
        """Wait until the session has ended or may have, and return whether that is so."""
        if self.alive:
            return await self._transport.runtime.wait(to_timeout(timeout), self._ended)
        await idle(self._transport.runtime)
        return True

    async def close(self) -> None:
        """End the session, and delete its keys. If that fails, it ends after its TTL.

        Unlike the end of a with block, this waits for the client's timeout and raises a failure,
        unless the caller is being cancelled or interrupted.
        """
        await (self._exit() if interrupted() else self._delete())

    async def __aenter__(self) -> "AsyncSession":
        if self._exited:
            await idle(self._transport.runtime)
            raise SessionEnded("an earlier with block has closed the session: start another")
        return self

    async def __aexit__(self, *_: object) -> None:
        self._exited = True
        await self._exit()

    async def _exit(self) -> None:
        if self._stop():
            await finish(self._transport, self._delete, f"the end of session {self.id:016x}")

    async def _delete(self) -> None:
        if self._stop():
            request = {"session": str(self.id)}
            response = await self._transport.call("end-session", request, writes=True)
            self._missing = not response["found"] and not response["repeated"]
            count = response["overwritten_keys"]
            self._overwritten = int(count) if count.isdigit() else None
            if self._overwritten != 0:
                await delete_keys(list(self._waiters.copy()))

    def _stop(self) -> bool:
        """Stop the keep-alives, and return whether this process can end the session."""
        self._end("it was closed", logging.DEBUG)
        return self._pid == os.getpid() and not self._transport.closed.is_set

    def _has_keys(self) -> bool:
        """Return whether it still exists, even if its keep-alives have stopped with its client."""
        return self.alive or (self._abandoned and _now() < self._until)

    def _abandon(self) -> None:
        self._abandoned = self._abandoned or not self._ended.is_set
        self._end("its client or event loop was closed", logging.INFO)

    def _end(self, reason: str, level: int = logging.WARNING) -> None:
        if self._pid == os.getpid() and not self._ended.is_set:
            log.log(level, "session %016x has ended: %s", self.id, reason)
            self._ended.set()
            self._holders.clear()
            self._transport.on_close.discard(self._abandon)
            self._transport.clusters.sessions.discard(self._renew)

    def _renew(self, done: Flag) -> None:
        """Send an extra keep-alive, because the regular one may be stuck at the old cluster."""

        async def renew() -> None:
            try:
                if self.alive:
                    await self._keep_alive(self._until - _now())
            except SessionEnded as error:
                self._end(str(error))
            except (Error, ExitTimeout) as error:
                log.info("an extra keep-alive of session %016x has failed: %s", self.id, error)
            finally:
                done.set()

        try:
            self._transport.runtime.spawn(renew, f"renewal of session {self.id}")
        except RuntimeError as error:  # this must not fail the call that was just answered
            self._end(f"no keep-alive could be sent to the new cluster: {error}")
            done.set()

    async def _keep_alive(self, timeout: float) -> None:
        asked = _now()
        overdue = self._transport.overdue_for(self._ttl, _MAX_OVERDUE_SECONDS)
        request = {"session": str(self.id)}
        await self._transport.call(
            "keep-alive", request, timeout=timeout, overdue=overdue, lane="keep-alive"
        )
        self._transport.note_round_trip(_now() - asked)
        self._until = max(self._until, asked + self._ttl * _TRUSTED_SHARE)

    async def _run(self) -> None:
        pause, paused = self._pause(), self._failure
        try:
            while self.alive:
                due = _now() + pause
                for share in 0.5, 1:
                    await self._transport.runtime.wait((due - _now()) * share, self._ended)
                    self._verify_holders()
                if not self.alive:
                    break
                try:
                    self._failure = "no node has answered"
                    await self._keep_alive(self._until - _now())
                    pause, self._failure = self._pause(), paused
                except SessionEnded as error:
                    self._end(str(error))
                except Error as error:  # even a refused certificate may be replaced in time
                    pause, self._failure = min(0.5, self._until - _now()), str(error)
        finally:
            self._abandon()

    def _verify_holders(self) -> None:
        """Read the keys of all holders at once, in the background: keep-alives must not wait."""

        async def run() -> None:
            read_lane.set("lock")  # not in a batch, or behind calls at a frozen node
            try:
                await verify(self._holders, self.id, self._ttl)
            finally:
                self._verifying = False

        if self._holders and self.alive and not self._verifying:
            self._verifying = True
            try:
                self._transport.runtime.spawn(run, f"locks of session {self.id}")
            except RuntimeError:  # no thread can be started now
                self._verifying = False

    def _pause(self) -> float:
        due = self._until - self._ttl * 2 / 3 - _now()
        return min(max(due, 0), _MAX_INTERVAL_SECONDS)
