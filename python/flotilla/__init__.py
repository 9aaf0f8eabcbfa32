"""Client for Flotilla, a sharded, replicated key-value store.

import flotilla

with flotilla.Client("127.0.0.1:7241") as db:
    db.put("greeting", "hello")
    assert db.get("greeting") == b"hello"
"""

from ._blocking import (
    Client,
    Election,
    Leadership,
    Lock,
    Reader,
    Scan,
    Session,
    Transaction,
    Watch,
)
from ._call_batch import AsyncCallBatch, CallBatch, Result
from ._client import AsyncClient
from ._errors import (
    BatchFailed,
    ConditionFailed,
    Conflict,
    Error,
    InvalidArgument,
    LockBusy,
    OutcomeUnknown,
    PermissionDenied,
    ReadOnly,
    SessionEnded,
    TooLarge,
    Unauthenticated,
    Unavailable,
    VersionTooOld,
)
from ._lock import AsyncElection, AsyncLeadership, AsyncLock
from ._scan import AsyncScan
from ._session import AsyncSession
from ._transaction import AsyncReader, AsyncTransaction, outside_transaction
from ._types import Batch, CommonPrefix, Event, Leader, Row
from ._watch import AsyncWatch

__all__ = [
    "AsyncCallBatch",
    "AsyncClient",
    "AsyncElection",
    "AsyncLeadership",
    "AsyncLock",
    "AsyncReader",
    "AsyncScan",
    "AsyncSession",
    "AsyncTransaction",
    "AsyncWatch",
    "Batch",
    "BatchFailed",
    "CallBatch",
    "Client",
    "CommonPrefix",
    "ConditionFailed",
    "Conflict",
    "Election",
    "Error",
    "Event",
    "InvalidArgument",
    "Leader",
    "Leadership",
    "Lock",
    "LockBusy",
    "OutcomeUnknown",
    "PermissionDenied",
    "ReadOnly",
    "Reader",
    "Result",
    "Row",
    "Scan",
    "Session",
    "SessionEnded",
    "TooLarge",
    "Transaction",
    "Unauthenticated",
    "Unavailable",
    "VersionTooOld",
    "Watch",
    "outside_transaction",
]
