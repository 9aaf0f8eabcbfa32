"""Warnings about what a program probably does not intend, but may rely on."""

import logging
import math
from collections.abc import Hashable

from . import _clock
from ._errors import InvalidArgument
from ._runtime import log

_REPEAT_SECONDS = 60.0
_MAX_SUBJECTS = 10  # per message and interval
_MAX_REMEMBERED = 1000  # beyond that, all are forgotten


class Warner:
    """Logs warnings. The warnings module would break programs that turn those into errors."""

    def __init__(self, strict_none: bool = False) -> None:
        self._strict_none = strict_none
        self._logged: dict[str, tuple[float, set[int]]] = {}  # since when, and for which subjects

    def of_void_argument(self, message: str, logs: bool = True) -> None:
        """Report an argument that is given, but counts as omitted. A strict client refuses it."""
        if self._strict_none:
            raise InvalidArgument(message)
        if logs:
            self(f"{message}; a client with strict_none=True refuses such a call")

    def __call__(self, message: str, subject: Hashable = None) -> None:
        """Log a message, unless it was just logged for the same subject, or for many others."""
        key, now = hash(subject), _clock.now()
        since, subjects = self._logged.get(message, (-math.inf, set()))
        if now >= since + _REPEAT_SECONDS:
            since, subjects = now, set()
        if key in subjects or len(subjects) >= _MAX_SUBJECTS:
            return
        if len(self._logged) >= _MAX_REMEMBERED:
            self._logged.clear()
        self._logged[message] = since, subjects | {key}
        log.warning("%s", message)
        # The package's NullHandler keeps retries off standard error, but must not hide these.
        unconfigured = len(log.handlers) == 1 and log.propagate and not logging.root.handlers
        if unconfigured and logging.lastResort and log.isEnabledFor(logging.WARNING):
            logging.lastResort.handle(logging.makeLogRecord({"msg": f"flotilla: {message}"}))
