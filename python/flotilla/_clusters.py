"""The clusters that a client has reached. A promotion or a restore puts another at its endpoints.

The old cluster may have gone on issuing versions, so each request names the cluster of its own.

At the new cluster's first answer, each session sends a keep-alive, and ends if that cluster does
not know it. Successful reads and writes wait up to a second for those keep-alives. If one takes
longer, its lock stays alive until the answer, or until its TTL ends. A watch that is still
connected to the old cluster leaves it at its next message, which a node sends every 5 seconds.
"""

from collections.abc import Callable

from ._runtime import Flag, log

# No cluster has this ID, so each refuses the versions that come with it.
_AMBIGUOUS = "0" * 16


class Clusters:
    """An empty ID is unknown, as when a proxy drops the header."""

    def __init__(self) -> None:
        self.current = ""  # the last to answer
        # Each starts a keep-alive, and sets the flag at its end.
        self.sessions: set[Callable[[Flag], None]] = set()
        self.renewals: list[Flag] = []
        self._newest: dict[str, int] = {}

    def differs(self, cluster: str) -> bool:
        return differ(cluster, self.current)

    def note_answer(self, cluster: str) -> None:
        if not self.differs(cluster):
            self.current = cluster or self.current
            return
        log.warning("cluster %s has replaced cluster %s", cluster, self.current)
        renewals = {renew: Flag() for renew in self.sessions.copy()}
        # This comes first, or the answer to each keep-alive could start them all again.
        self.renewals, self.current = list(renewals.values()), cluster
        for renew, done in renewals.items():
            renew(done)

    def note_version(self, cluster: str, version: int) -> None:
        if cluster and version > self._newest.get(cluster, 0):
            self._newest[cluster] = version

    def origin(self, version: int) -> str:
        """Return the cluster of an application's version: the only one seen to reach it."""
        if not version:
            return ""
        reached = [cluster for cluster, v in self._newest.copy().items() if v >= version]
        if len(reached) > 1:
            return _AMBIGUOUS
        return reached[0] if reached else ""


def differ(one: str, other: str) -> bool:
    return one != other and bool(one and other)
