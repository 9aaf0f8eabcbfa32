"""The values that calls take and return, and their JSON forms."""

import json
import math
import re
from binascii import a2b_base64, b2a_base64
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from typing import Any, ClassVar, Protocol

from ._clusters import NO_CLUSTER
from ._errors import InvalidArgument

# A key or value. Text is stored as UTF-8.
Data = str | bytes | bytearray | memoryview
# A timedelta, or a number of seconds.
Duration = float | timedelta
Json = dict[str, Any]

_EPOCH = datetime.fromtimestamp(0, timezone.utc)


class _Omitted:
    def __repr__(self) -> str:
        return "<omitted>"


# The default of an argument for which None, 0 or b"" is probably the result of a failed lookup.
OMITTED: Any = _Omitted()


def given(name: str, value: object, meaning: str = "") -> bool:
    """Return whether an argument was passed. None is an error, because it would change the call."""
    if value is None:
        raise InvalidArgument(f"{name} is None: pass a value, or omit {name}{meaning}")
    return value is not OMITTED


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
    is_prefix: ClassVar[bool] = False

    def json(self) -> Any:
        """Return the value, parsed as JSON."""
        return json.loads(self.value)


@dataclass(frozen=True)
class CommonPrefix(Row):
    """Stands for all keys that begin with its key, in a scan with a delimiter."""

    value: bytes = b""
    version: int = 0
    is_prefix: ClassVar[bool] = True


@dataclass(frozen=True)
class Event:
    """A change to a key. The value is None if the key was deleted or has expired."""

    key: bytes
    value: bytes | None
    version: int
    expires: datetime | None = None


@dataclass(frozen=True)
class Batch:
    """All changes of one or more versions, in order. A watch can resume after position."""

    events: list[Event]
    version: int
    position: str


@dataclass(frozen=True)
class Leader:
    """An election's leader: its term, and the value with which it has campaigned."""

    term: int
    value: bytes


def row_of(fields: Json) -> Row:
    if "is_prefix" in fields:
        return CommonPrefix(a2b_base64(fields["key"]))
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


def _prefix_end(prefix: bytes) -> bytes:
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else b""


@dataclass
class Span:
    """The keys in [start, end). An empty end is unbounded."""

    start: bytes
    end: bytes

    @classmethod
    def of(cls, prefix: Data, start: Data, end: Data) -> "Span":
        prefix, start, end = to_bytes(prefix), to_bytes(start), to_bytes(end)
        after = _prefix_end(prefix)
        for name, bound in ("start", start), ("end", end):
            if bound not in (b"", after) and not bound.startswith(prefix):
                raise InvalidArgument(
                    f"{name} is {bound!r}, which is outside the prefix {prefix!r}: "
                    "a bound is a full key, so begin it with the prefix"
                )
        return cls(start or prefix, end or after)

    @classmethod
    def to_delete(
        cls, prefix: Data, start: Data, end: Data, from_start: bool, to_end: bool, all_keys: bool
    ) -> "Span":
        """Return the span of a range deletion, none of whose sides is open by accident."""
        prefix = _nonempty("prefix", prefix, "all_keys=True to delete every key")
        start = _nonempty("start", start, "from_start=True to delete from the first key on")
        end = _nonempty("end", end, "to_end=True to delete through the last key")
        if start or end or from_start or to_end:
            if bool(start) == bool(from_start) or bool(end) == bool(to_end):
                raise InvalidArgument(
                    "delete_range needs both sides: "
                    "give either start or from_start=True, and either end or to_end=True"
                )
            if all_keys:
                raise InvalidArgument("all_keys=True deletes every key: give it without sides")
        if bool(all_keys) == bool(prefix or start or end):
            raise InvalidArgument("give either a prefix or a bound, or only all_keys=True")
        return cls.of(prefix, start, end)

    def within(self, other: "Span") -> "Span":
        """Return the keys that are in both spans."""
        ends = [end for end in (self.end, other.end) if end]
        return Span(max(self.start, other.start), min(ends, default=b""))

    def __contains__(self, key: bytes) -> bool:
        return self.start <= key and (not self.end or key < self.end)

    def to_json(self) -> Json:
        return {"start": encode(self.start), "end": encode(self.end)}


def _nonempty(name: str, data: Data, alternative: str) -> bytes:
    """Return an argument of a range deletion, or no bytes if it was omitted."""
    if data is OMITTED:
        return b""
    if not (key := to_bytes(data)):
        raise InvalidArgument(f"{name} is empty: pass a key, or instead {alternative}")
    return key


class AnySession(Protocol):
    """A Session or an AsyncSession."""

    id: int


def version_of(name: str, version: int) -> int:
    """Return a version argument, or 0, which the API takes for the present, if it was omitted."""
    if not given(name, version, " for the present"):
        return 0
    if not version or int(version) <= 0:
        raise InvalidArgument(f"{name} is {version!r}: pass a version, or omit it for the present")
    return int(version)


def position_of(cluster: str, version: int) -> str:
    return f"{cluster or NO_CLUSTER}-{version:016x}"


def parse_position(position: object) -> tuple[str, int]:
    """Return a position's cluster and version."""
    match = isinstance(position, str) and re.fullmatch(r"([0-9a-f]{16})-([0-9a-f]{16})", position)
    if not match or not (version := int(match[2], 16)):
        raise InvalidArgument(
            f"after is {position!r}: pass the position of a watch, scan or view, omit after to "
            "start now, or read the history after a version with after_version"
        )
    return match[1], version


def lifetime(
    ttl: Duration = OMITTED, keep_ttl: bool = False, session: AnySession = OMITTED
) -> Json:
    """Return the lifetime of a Write."""
    fields: Json = {}
    if given("ttl", ttl, " for no expiry"):
        fields["ttl_ms"] = to_millis(ttl)
    if given("keep_ttl", keep_ttl) and keep_ttl:
        fields["keep_ttl"] = True
    if given("session", session):
        fields["session"] = str(session.id)
    if len(fields) > 1:
        raise InvalidArgument("give only one of ttl, keep_ttl and session")
    return fields


def single_write(
    key: Data, write: Json, exists: bool = OMITTED, version: int = OMITTED, value: Data = OMITTED
) -> Json:
    """Return the commit of one Write, with conditions on its key."""
    k, missing = encode(key), "; for a key that must not exist, pass if_exists=False"
    conditions: list[Json] = []
    if given("if_exists", exists):
        conditions.append({"key": k, "exists": exists})
    if given("if_version", version, missing):
        conditions.append({"key": k, "version": str(version)})
    if given("if_value", value, missing):
        conditions.append({"key": k, "value": encode(value)})
    return {"conditions": conditions, "writes": [{"key": k, **write}]}
