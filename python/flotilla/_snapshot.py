"""Snapshots, and what protects them from garbage collection during slow reads."""

import contextlib
import math
import os
import weakref
from collections.abc import Sequence

from . import _clock
from ._batch import Batcher
from ._call import RetryClock
from ._errors import Error
from ._transport import Transport
from ._types import Json, Row, Span, encode, row_of

MAX_ROWS = 10_000  # in one request or response
# A read protects its snapshot, and all later ones, for one GC window: in its own span if it has a
# cursor, and otherwise in the whole cluster.
_TOUCH_SECONDS = 2.0
# More scans than this share one read for the whole cluster.
_MAX_SEPARATE_SCANS = 8


class Keeper:
    """Keeps reading at the snapshots in use. An abandoned scan's snapshot is not in use."""

    def __init__(self, transport: Transport) -> None:
        self.transport = transport
        self._held: dict[weakref.ref[Snapshot], tuple[int, bytes]] = {}  # with a readable key
        self._running_in = 0  # a process
        self._touched = -math.inf

    def hold(self, snapshot: "Snapshot", key: bytes) -> None:
        if self._running_in not in (0, os.getpid()):
            self._held, self._running_in = {}, 0  # those are the parent's
        self._held[weakref.ref(snapshot, self._drop)] = (snapshot.version, key)
        self._start()

    def release(self, snapshot: "Snapshot") -> None:
        self._drop(weakref.ref(snapshot))

    def starved(self) -> bool:
        """Return whether the caller must touch, because it keeps the event loop from doing so."""
        return bool(self._held) and _clock.now() > self._touched + 1.5 * _TOUCH_SECONDS

    async def touch(self) -> None:
        self._touched = _clock.now()
        held = self._held.copy()
        pages = {
            ref: snapshot.next_page for ref in held if (snapshot := ref()) and snapshot.next_page
        }
        for ref, page in pages.items() if len(pages) <= _MAX_SEPARATE_SCANS else ():
            del held[ref]
            with contextlib.suppress(Error):  # the next page reports it
                request = {**page, "limit": 1, "keys_only": True}
                await self.transport.read(request, timeout=_TOUCH_SECONDS)
        for version, key in sorted(held.values())[:3]:  # the oldest may be lost
            span = Span(key, key + b"\0").to_json()
            with contextlib.suppress(Error):  # the next page reports it
                request = {"spans": [span], "keys_only": True, "snapshot": str(version)}
                await self.transport.read(request, timeout=_TOUCH_SECONDS)
                break
        self._touched = _clock.now()

    def _drop(self, reference: "weakref.ref[Snapshot]") -> None:
        self._held.pop(reference, None)

    def _start(self) -> None:
        if self._held and not self._running_in and not self.transport.closed.is_set:
            self._running_in, self._touched = os.getpid(), _clock.now()
            with contextlib.suppress(RuntimeError):  # the interpreter is shutting down
                self.transport.runtime.spawn(self._run, "snapshots")

    async def _run(self) -> None:
        try:
            await self.transport.runtime.wait(_TOUCH_SECONDS, self.transport.closed)
            await self.touch()
        finally:
            self._running_in = 0
        self._start()


class Snapshot:
    """Reads at one version. If that is 0, the first read chooses it."""

    clock: RetryClock | None = None  # of its transaction
    overdue: float | None = None  # see Call; a read in a batch ignores it
    of_view = False  # the snapshot must have every acknowledged write, whatever is read first
    _view_token = ""  # if ranges were unavailable when the view began

    def __init__(
        self, keeper: Keeper, version: int = 0, cluster: str = "", batcher: Batcher | None = None
    ) -> None:
        self.keeper, self.version, self._batcher = keeper, int(version or 0), batcher
        self.cluster = cluster or keeper.transport.clusters.origin(self.version)
        # The request of the only scan that reads this snapshot, if there is one.
        self.next_page: Json | None = None

    async def read(self, request: Json, max_bytes: int = 0) -> Json:
        if self.version:
            request = {**request, "snapshot": str(self.version)}
            if self._view_token:
                request["view_token"] = self._view_token
        page = await self.keeper.transport.read(
            request,
            max_bytes,
            cluster=self.cluster,
            batcher=self._batcher,
            clock=self.clock,
            overdue=self.overdue,
            of_view=self.of_view and not self.version,
        )
        self.cluster = self.cluster or page["cluster"]
        self._view_token = self._view_token or page.get("view_token", "")
        self.version = int(page["snapshot"])
        return page

    async def rows(self, keys: Sequence[bytes]) -> dict[bytes, Row]:
        """Return the rows of those keys that exist."""
        rows: dict[bytes, Row] = {}
        for i in range(0, len(keys), MAX_ROWS):
            request: Json = {"keys": [encode(key) for key in keys[i : i + MAX_ROWS]]}
            while request.get("cursor") != "":
                page = await self.read(request)
                for row in map(row_of, page["rows"]):
                    rows[row.key] = row
                request["cursor"] = page["cursor"]
        return rows

    def belongs_to(self, request: Json) -> None:
        """Note the request of a scan, whose cursor changes with each page."""
        if not self.version:
            self.next_page = request

    def scan_ended(self) -> None:
        self.keeper.release(self)
