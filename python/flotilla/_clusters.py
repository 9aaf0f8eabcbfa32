"""The clusters that a client has reached. A promotion or a restore puts another at its endpoints.

The old cluster may have gone on issuing versions, so each request names the cluster of its own.
"""

from collections.abc import Callable

from ._runtime import Flag, log


class Clusters:
    """An empty ID is unknown: nodes up to release 0.5.0 send none."""

    def __init__(self) -> None:
        self.current = ""  # the last to answer
        # Each starts a keep-alive, and returns a flag for its end.
        self.sessions: set[Callable[[], Flag]] = set()
        self.renewals: list[Flag] = []
        self._newest: dict[str, int] = {}

    def differs(self, cluster: str) -> bool:
        return differ(cluster, self.current)

    def note_answer(self, cluster: str) -> None:
        if self.differs(cluster):
            log.warning("cluster %s has replaced cluster %s", cluster, self.current)
            self.renewals = [renew() for renew in self.sessions.copy()]
        self.current = cluster or self.current

    def note_version(self, cluster: str, version: int) -> None:
        if cluster and version > self._newest.get(cluster, 0):
            self._newest[cluster] = version

    def origin(self, version: int) -> str:
        """Return the cluster of an application's version: the first that was seen to reach it."""
        if not version:
            return ""
        reached = [(v, cluster) for cluster, v in self._newest.copy().items() if v >= version]
        return min(reached)[1] if reached else ""


def differ(one: str, other: str) -> bool:
    return one != other and bool(one and other)
