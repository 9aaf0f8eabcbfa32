"""The values that calls take and return, and their JSON forms."""

import json
import math
from binascii import a2b_base64, b2a_base64
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from typing import Any, Protocol

from ._errors import InvalidArgument
from ._warnings import Warner

# A key or value. Text is stored as UTF-8.
Data = str | bytes | bytearray | memoryview
# A timedelta, or a number of seconds.
Duration = float | timedelta
Json = dict[str, Any]

_EPOCH = datetime.fromtimestamp(0, timezone.utc)


class _Omitted:
    def __repr__(self) -> str:
        return "<omitted>"


# The default of an argument for which None or b"" is probably the result of a failed lookup.
OMITTED: Any = _Omitted()


def to_bytes(data: Data) -> bytes:
    if isinstance(data, str):
        return data.encode()
    if not isinstance(data, bytes | bytearray | memoryview):  # bytes(7) is seven zeros
        raise TypeError(f"keys and values must be str or bytes, not {type(data).__name__}")
    return bytes(data)


def encode(data: Data) -> str:
    return b2a_base64(to_bytes(data), newline=False).decode()


def key_list(keys: Iterable[Data]) -> list[bytes]:
    if isinstance(keys, str | bytes):
        raise TypeError("pass a list of keys, not one key")
    return [to_bytes(key) for key in keys]


def to_timeout(timeout: Duration | None) -> float | None:
    """Return the seconds to wait, or None for no limit."""
    seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
    if seconds is not None and math.isnan(seconds):
        raise InvalidArgument("the timeout is not a number")
    return None if seconds == math.inf else seconds


def to_millis(duration: Duration) -> int:
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if not 0 < seconds < math.inf:
        raise InvalidArgument(f"the duration is {duration}, but must be positive and finite")
    return max(round(seconds * 1000), 1)


@dataclass(frozen=True)
class Row:
    """A key and its value. A transaction's own write has version 0."""

    key: bytes
    value: bytes
    version: int
    expires: datetime | None = None

    def json(self) -> Any:
        """Return the value, parsed as JSON."""
        return json.loads(self.value)


@dataclass(frozen=True)
class Event:
    """A change to a key. The value is None if the key was deleted or has expired."""

    key: bytes
    value: bytes | None
    version: int
    expires: datetime | None = None


@dataclass(frozen=True)
class Batch:
    """All changes of one or more versions, in order. A watch can resume after version."""

    events: list[Event]
    version: int


@dataclass(frozen=True)
class Leader:
    """An election's leader: its term, and the value with which it has campaigned."""

    term: int
    value: bytes


def row_of(fields: Json) -> Row:
    expires = int(fields["expires_ms"])
    return Row(
        a2b_base64(fields["key"]),
        a2b_base64(fields["value"]),
        int(fields["version"]),
        _EPOCH + timedelta(milliseconds=expires) if expires else None,
    )


def event_of(fields: Json) -> Event:
    row = row_of(fields)
    return Event(row.key, None if fields["deleted"] else row.value, row.version, row.expires)


@dataclass
class Span:
    """The keys in [start, end). An empty end is unbounded."""

    start: bytes
    end: bytes

    @classmethod
    def of(cls, prefix: Data, start: Data, end: Data, warn: Warner, call: str) -> "Span":
        prefix, start, end = to_bytes(prefix), to_bytes(start), to_bytes(end)
        stem = prefix.rstrip(b"\xff")
        after = stem[:-1] + bytes([stem[-1] + 1]) if stem else b""
        for name, bound in ("start", start), ("end", end):
            if bound not in (b"", after) and not bound.startswith(prefix):
                warn(
                    f"the {name} of a {call} is outside its prefix, so it selects all of the "
                    "prefix or nothing: a bound is a full key, so begin it with the prefix",
                    (prefix, bound),
                )
        return cls(max(prefix, start), min(filter(None, (end, after)), default=b""))

    @classmethod
    def to_delete(
        cls, prefix: Data, start: Data, end: Data, all_keys: bool, warn: Warner
    ) -> "Span":
        for name, bound, side in ("start", start, "lower"), ("end", end, "upper"):
            if bound is not OMITTED and not to_bytes(bound) and not all_keys:
                warn.of_void_argument(
                    f"{name} is empty, so delete_range has no {side} bound: "
                    f"omit {name} if you mean that"
                )
        start, end = (b"" if bound is OMITTED else bound for bound in (start, end))
        return cls.of(prefix, start, end, warn, "delete_range")

    def __contains__(self, key: bytes) -> bool:
        return self.start <= key and (not self.end or key < self.end)

    def to_json(self) -> Json:
        return {"start": encode(self.start), "end": encode(self.end)}


class AnySession(Protocol):
    """A Session or an AsyncSession."""

    id: int


def snapshot_of(warn: Warner, snapshot: int | None) -> int:
    """Return the version to read, or 0 for the latest."""
    if snapshot is None:
        warn.of_void_argument(
            "snapshot is None, so the call reads the latest data: omit snapshot if you mean that",
            logs=False,
        )
    return int(snapshot or 0)


def lifetime(
    warn: Warner,
    ttl: Duration | None = OMITTED,
    keep_ttl: bool = False,
    session: AnySession | None = OMITTED,
) -> Json:
    """Return the lifetime of a Write."""
    fields: Json = {}
    if ttl is None:
        warn.of_void_argument(
            "ttl is None, so the call sets no expiry: omit ttl if you mean that", logs=False
        )
    elif ttl is not OMITTED:
        fields["ttl_ms"] = to_millis(ttl)
    if keep_ttl:
        fields["keep_ttl"] = True
    if session is None:
        warn.of_void_argument(
            "session is None, so the write belongs to no session: omit session if you mean that"
        )
    elif session is not OMITTED:
        fields["session"] = str(session.id)
    if len(fields) > 1:
        raise InvalidArgument("give only one of ttl, keep_ttl and session")
    return fields


def single_write(
    warn: Warner,
    key: Data,
    write: Json,
    exists: bool | None = OMITTED,
    version: int | None = OMITTED,
    value: Data | None = OMITTED,
) -> Json:
    """Return the commit of one Write, with conditions on its key."""
    k = encode(key)
    conditions: list[Json] = []
    if exists is None or version is None or value is None:
        name = "if_exists" if exists is None else "if_version" if version is None else "if_value"
        warn.of_void_argument(
            f"{name} is None, so it checks nothing: omit it, or for a key that must not exist, "
            "pass if_exists=False"
        )
    if exists is not None and exists is not OMITTED:
        conditions.append({"key": k, "exists": exists})
    if version is not None and version is not OMITTED:
        conditions.append({"key": k, "version": str(version)})
    if value is not None and value is not OMITTED:
        conditions.append({"key": k, "value": encode(value)})
    return {"conditions": conditions, "writes": [{"key": k, **write}]}
