"""The client."""

import functools
import math
import os
import ssl
from collections.abc import Callable, Iterable, Iterator
from typing import Concatenate, ParamSpec, TypeVar

from ._errors import InvalidArgument
from ._read import Read, check_limit, read_keys, read_span
from ._session import Session
from ._transaction import Transaction, id_of, key_list, transact
from ._transport import Transport
from ._types import Data, Duration, Json, Row, Span, encode, lifetime, to_bytes, to_millis
from ._watch import Watch

P = ParamSpec("P")
T = TypeVar("T")
Path = str | os.PathLike[str]

_DEFAULT_ENDPOINT = "127.0.0.1:7241"  # the first node of "make cluster"


class Client:
    """A client of a cluster's public API. One client can serve all threads of a process.

    Keys and values are bytes, or text that is stored as UTF-8. Calls fail over between the
    endpoints, and a write is applied at most once however often it is sent.

    Args:
        endpoints: The --api addresses of any nodes or load balancers, as a list or separated by
            commas. The default is $FLOTILLA_API_ENDPOINTS, or else 127.0.0.1:7241.
        token: A user's token. The default is $FLOTILLA_TOKEN.
        ca_file: The cluster's CA certificate, ca.crt.
        cert_file: A user's certificate, instead of a token.
        key_file: The key of that certificate.
        timeout: How many seconds a call keeps trying.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str] | None = None,
        *,
        token: str | None = None,
        ca_file: Path | None = None,
        cert_file: Path | None = None,
        key_file: Path | None = None,
        timeout: float = 30.0,
    ) -> None:
        if endpoints is None:
            endpoints = os.environ.get("FLOTILLA_API_ENDPOINTS") or _DEFAULT_ENDPOINT
        listed = endpoints.split(",") if isinstance(endpoints, str) else endpoints
        addresses = [address.strip() for address in listed if address.strip()]
        if not addresses:
            raise InvalidArgument("there are no endpoints: pass the --api address of a node")
        if not 0 < timeout < math.inf:
            raise InvalidArgument(f"the timeout is {timeout}, but must be positive and finite")
        tls = None
        if ca_file is not None or cert_file is not None:
            tls = ssl.create_default_context(cafile=ca_file)
            if cert_file is not None:
                tls.load_cert_chain(cert_file, key_file)
        if token is None:
            token = "" if cert_file is not None else os.environ.get("FLOTILLA_TOKEN", "")
        self._transport = Transport(addresses, tls, token.strip(), timeout)
        self._open: set[Session | Watch] = set()

    def close(self) -> None:
        """Close the connections and watches. Open sessions end after their TTL."""
        self._transport.close()
        for each in self._open.copy():
            each.close()

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def get(self, key: Data, *, snapshot: int = 0) -> bytes | None:
        """Return a key's value, or None if it does not exist.

        Reads return current data, or with snapshot, the data as of that version.
        """
        return self.get_many([key], snapshot=snapshot)[0]

    def get_row(self, key: Data, *, snapshot: int = 0) -> Row | None:
        """Return a key's value, version and expiry, or None if it does not exist."""
        return read_keys(self._at(snapshot), [to_bytes(key)]).get(to_bytes(key))

    def get_many(self, keys: Iterable[Data], *, snapshot: int = 0) -> list[bytes | None]:
        """Return the values of several keys, from one snapshot."""
        wanted = key_list(keys)
        rows = read_keys(self._at(snapshot), wanted)
        return [rows[key].value if key in rows else None for key in wanted]

    def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        snapshot: int = 0,
    ) -> Iterator[Row]:
        """Iterate in order over the keys in [start, end) that have a prefix, from one snapshot.

        Pages are fetched as the loop needs them. If it pauses for longer than the nodes'
        --gc-window, it raises VersionTooOld.
        """
        check_limit(limit)
        return read_span(self._at(snapshot), Span.of(prefix, start, end), limit, reverse, keys_only)

    def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        session: Session | None = None,
        if_exists: bool | None = None,
        if_version: int | None = None,
        if_value: Data | None = None,
    ) -> int:
        """Store a value, and return its version.

        The value expires after ttl, or with keep_ttl when the previous one would have, or when a
        session ends. If a condition does not hold, the call raises ConditionFailed.
        """
        write = {"put": encode(value), **lifetime(ttl, keep_ttl, id_of(session))}
        return self._write(key, write, if_exists, if_version, if_value)

    def delete(
        self,
        key: Data,
        *,
        session: Session | None = None,
        if_exists: bool | None = None,
        if_version: int | None = None,
        if_value: Data | None = None,
    ) -> int:
        """Delete a key, which need not exist, and return the version of the deletion.

        Pass the session of an attached key, or it still counts towards the session's 2,047 keys.
        """
        write = {"delete": True, **lifetime(None, session=id_of(session))}
        return self._write(key, write, if_exists, if_version, if_value)

    def add(self, key: Data, delta: int, *, ttl: Duration | None = None) -> int:
        """Add to a decimal integer, and return the version, at which get finds the sum.

        A missing key counts as 0. ttl applies only if the key has no expiry yet.
        """
        return self._write(key, {"add": str(delta), **lifetime(ttl)}, None, None, None)

    def delete_range(
        self, prefix: Data = b"", *, start: Data = b"", end: Data = b"", all_keys: bool = False
    ) -> int:
        """Delete the keys that scan would return. This is not atomic.

        Without a prefix, start or end, all_keys must be true. The result is the number of keys
        that the last attempt deleted.
        """
        span = Span.of(prefix, start, end).to_json()
        # With a snapshot, a repeated request spares the keys that are written in the meantime.
        snapshot = self._transport.read({"spans": [span], "keys_only": True})["snapshot"]
        request = {"span": span, "all": all_keys, "snapshot": snapshot}
        return int(self._transport.call("delete-range", request, writes=True)["deleted"])

    def transact(self, function: Callable[[Transaction], T]) -> T:
        """Run a function as a strictly serializable transaction, and return its result.

        After a conflict the function runs again, so it must have no other side effects. If it
        raises an exception, nothing is written.
        """
        return transact(self._transport, function)

    def transactional(self, function: Callable[Concatenate[Transaction, P], T]) -> Callable[P, T]:
        """Decorate a function so that each call runs as a transaction, its first argument."""

        @functools.wraps(function)
        def run(*args: P.args, **kwargs: P.kwargs) -> T:
            return self.transact(lambda tx: function(tx, *args, **kwargs))

        return run

    def watch(
        self, prefix: Data = b"", *, start: Data = b"", end: Data = b"", after: int = 0
    ) -> Watch:
        """Follow every change to the keys that scan would return, once and in version order.

        The watch starts before this call returns, or after the given version. To mirror the keys,
        scan them with snapshot=watch.version first.
        """
        watch = Watch(self._transport, Span.of(prefix, start, end), after, self._open.discard)
        self._open.add(watch)
        return watch

    def session(self, ttl: Duration = 10.0, *, name: str = "") -> Session:
        """Start a session that a thread keeps alive. It outlives its last keep-alive by ttl."""
        session = Session(self._transport, to_millis(ttl), name, self._open.discard)
        self._open.add(session)
        return session

    def _at(self, snapshot: int) -> Read:
        if not snapshot:
            return self._transport.read
        return lambda request: self._transport.read({**request, "snapshot": str(snapshot)})

    def _write(
        self, key: Data, write: Json, exists: bool | None, version: int | None, value: Data | None
    ) -> int:
        k = encode(key)
        conditions: list[Json] = []
        if exists is not None:
            conditions.append({"key": k, "exists": exists})
        if version is not None:
            conditions.append({"key": k, "version": str(version)})
        if value is not None:
            conditions.append({"key": k, "value": encode(value)})
        return self._transport.commit({"conditions": conditions, "writes": [{"key": k, **write}]})
