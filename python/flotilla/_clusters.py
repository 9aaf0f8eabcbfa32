"""The clusters that a client has reached. A promotion or a restore puts another at its endpoints.

A client belongs to the first cluster that answers it, and moves only to one that names its cluster
as a predecessor. Each request names the client's cluster, so that any other refuses it. Older nodes
ignore that, so the client also discards their answers. They apply no write either: every commit
and range deletion names the cluster of its versions.

The old cluster may have gone on issuing versions, so each request names the cluster of its own.

At the new cluster's first answer, each session sends a keep-alive, and ends if that cluster does
not know it. Successful reads and writes wait up to a second for those keep-alives. If one takes
longer, its lock stays alive until the answer, or until its TTL ends. A watch that is still
connected to the old cluster leaves it at its next message, which a node sends every 5 seconds.
"""

from collections.abc import Callable

from ._connection import NetworkError, Response
from ._runtime import Flag, log

# No cluster has this ID, so each refuses the versions that come with it.
NO_CLUSTER = "0" * 16


class UnrelatedCluster(NetworkError):
    """An endpoint leads to a cluster that is neither the client's nor its successor."""


def predecessors(response: Response) -> set[str]:
    return {each.strip() for each in response.header("flotilla-predecessors").split(",")}


class Clusters:
    """An empty ID is unknown, as when a proxy drops the header."""

    def __init__(self) -> None:
        self.current = ""  # the client's
        self.bound = False  # the client has a cluster, even if its ID is unknown
        self.failure = ""  # why the client must make no more calls
        # Each starts a keep-alive, and sets the flag at its end.
        self.sessions: set[Callable[[Flag], None]] = set()
        self.renewals: list[Flag] = []
        self._newest: dict[str, int] = {}

    def differs(self, cluster: str) -> bool:
        return differ(cluster, self.current)

    def check_answer(self, response: Response, expected: str) -> None:
        """Raise unless the client may use the answer to a request that has named a cluster."""
        cluster, current = response.header("flotilla-cluster"), self.current
        if (
            differ(cluster, current)
            and cluster != expected
            and current not in predecessors(response)
        ):
            raise UnrelatedCluster(
                f"it belongs to cluster {cluster}, which has not taken over from this client's "
                f"cluster {current}: correct the endpoints, or create a new client to use it"
            )

    def note_answer(self, response: Response, expected: str) -> None:
        cluster, self.bound = response.header("flotilla-cluster"), True
        self.current = self.current or cluster
        # An expected answer is no news. If it is late, it must not take the client back.
        if cluster == expected or not self.differs(cluster):
            return
        if self.current not in predecessors(response):  # another thread has just changed it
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
            return NO_CLUSTER
        return reached[0] if reached else ""


def differ(one: str, other: str) -> bool:
    return one != other and bool(one and other)
