"""Warnings about what a program probably does not intend, but may rely on."""

import logging
import math
import time
from collections.abc import Hashable

from ._runtime import log

_REPEAT_SECONDS = 60.0
_MAX_SUBJECTS = 10  # per message and interval
_MAX_REMEMBERED = 1000  # beyond that, all are forgotten


class Warner:
    """Logs warnings. The warnings module would break programs that turn those into errors."""

    def __init__(self) -> None:
        self._logged: dict[str, tuple[float, set[int]]] = {}  # since when, and for which subjects

    def __call__(self, message: str, subject: Hashable = None) -> None:
        """Log a message, unless it was just logged for the same subject, or for many others."""
        key, now = hash(subject), time.monotonic()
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
