"""Client for Flotilla, a sharded, replicated key-value store.

import flotilla

with flotilla.Client("127.0.0.1:7241") as db:
    db.put("greeting", "hello")
    assert db.get("greeting") == b"hello"
"""

from ._client import Client
from ._errors import (
    ConditionFailed,
    Conflict,
    Error,
    InvalidArgument,
    OutcomeUnknown,
    PermissionDenied,
    ReadOnly,
    SessionEnded,
    TooLarge,
    Unauthenticated,
    Unavailable,
    VersionTooOld,
)
from ._session import Session
from ._transaction import Transaction
from ._types import Batch, Event, Row
from ._watch import Watch

__all__ = [
    "Batch",
    "Client",
    "ConditionFailed",
    "Conflict",
    "Error",
    "Event",
    "InvalidArgument",
    "OutcomeUnknown",
    "PermissionDenied",
    "ReadOnly",
    "Row",
    "Session",
    "SessionEnded",
    "TooLarge",
    "Transaction",
    "Unauthenticated",
    "Unavailable",
    "VersionTooOld",
    "Watch",
]
