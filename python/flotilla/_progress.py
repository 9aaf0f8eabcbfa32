"""How far a watch is known to be complete, beyond what its stream has said."""

import contextlib
import itertools
import threading
from collections.abc import Iterator
from typing import NamedTuple

from ._runtime import Flag


class Gap(NamedTuple):
    """The watched keys have no change above last_change, up to version."""

    version: int
    last_change: int


class Progress:
    """What a watch's reader shares with those who ask for progress.

    The latest gap replaces the others. It either follows the same last change as an earlier one,
    or a change above that one's version, which the stream delivers without being asked.
    """

    def __init__(self) -> None:
        self.returned = 0  # the version of the last batch
        self.processed = 0  # the same, once the reader has come back for more
        self.tickets = itertools.count(1)  # orders the requests and the calls to the cluster
        self.present_at = 0  # the ticket of the last call that has learned the present
        self.calling = threading.Lock()  # never waited for
        self._gaps = {Gap(0, 0)}
        self._listeners: set[Flag] = set()

    @property
    def gap(self) -> Gap:
        return max(self._gaps.copy())

    def note(self, gap: Gap) -> None:
        self._gaps.add(gap)
        self._gaps.difference_update(sorted(self._gaps.copy())[:-1])
        self.notify()

    def notify(self) -> None:
        for flag in self._listeners.copy():
            flag.set()

    @contextlib.contextmanager
    def listening(self) -> Iterator[Flag]:
        """Return a flag that the next change sets. Look at the state only inside the block."""
        flag = Flag()
        try:
            self._listeners.add(flag)
            yield flag
        finally:
            self._listeners.discard(flag)

    def after_fork(self) -> None:
        self.calling, self._listeners = threading.Lock(), set()
