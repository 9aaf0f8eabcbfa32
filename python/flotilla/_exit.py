"""The exit path of sessions, locks and leaderships."""

import sys

from . import _clock
from ._errors import Error
from ._runtime import Flag, Work, idle, log
from ._signals import from_handler
from ._transport import ExitTimeout, Transport, exit_deadline

# How long a caller waits for the cluster. This is enough to fail over from a silent node.
_EXIT_SECONDS = 4.0
_INTERRUPTED_EXIT_SECONDS = 1.0
# It waits at least for a new connection, and for the end of a session across regions.
_EXIT_ROUND_TRIPS = 8


def interrupted() -> bool:
    """Return whether the caller is handling a cancellation, an exit or a signal's exception."""
    error = sys.exc_info()[1]
    return error is not None and (not isinstance(error, Exception) or from_handler(error))


async def finish(transport: Transport, work: Work, what: str, tidy: Work | None = None) -> None:
    """Run work in the background, where it survives a cancellation, and wait for it briefly.

    A failure is only logged. It must neither replace the caller's exception, nor fail a block
    that has done its job. tidy follows the work, and may fail or be late without a message.
    """
    if transport.closed.is_set:
        return await idle(transport.runtime)
    confirmed, done = Flag(), Flag()
    seconds = _INTERRUPTED_EXIT_SECONDS if interrupted() else _EXIT_SECONDS
    seconds = min(max(seconds, _EXIT_ROUND_TRIPS * transport.round_trip), transport.timeout)

    async def run() -> None:
        try:
            await work()
            confirmed.set()
            if tidy:
                await tidy()
        except (Error, ExitTimeout) as error:
            if not confirmed.is_set and not transport.closed.is_set:
                log.warning("%s has failed, and takes effect after the TTL: %s", what, error)
        finally:
            done.set()

    try:
        transport.runtime.spawn(run, "exit")
    except RuntimeError:  # the interpreter is shutting down
        previous = exit_deadline.set(_clock.now() + seconds)
        try:
            await run()
        finally:
            exit_deadline.reset(previous)
    ended = await transport.runtime.wait(seconds, done, transport.closed)
    if not ended and not confirmed.is_set:
        log.warning("%s is not confirmed yet, and continues in the background", what)
