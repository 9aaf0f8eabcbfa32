"""The exceptions, and their mapping from the API's error codes."""

from typing import Any


class Error(Exception):
    """A call has failed. It has written nothing, unless maybe_applied is true."""

    code: str = "INTERNAL"
    maybe_applied: bool = False


class InvalidArgument(Error, ValueError):
    """The request is malformed, or adds to a value that is not an integer."""

    code = "INVALID_ARGUMENT"


class TooLarge(InvalidArgument):
    """A key, value or transaction exceeds its limit."""

    code = "TOO_LARGE"


class PermissionDenied(Error):
    """The user lacks a permission."""

    code = "PERMISSION_DENIED"


class Unauthenticated(PermissionDenied):
    """The client has no valid certificate or token."""

    code = "UNAUTHENTICATED"


class ConditionFailed(Error):
    """The condition of a write does not hold."""

    code = "CONDITION_FAILED"


class Conflict(Error):
    """A transaction kept conflicting with others until the timeout."""

    code = "CONFLICT"
    retry_token: str = ""
    snapshot: int = 0  # at which the same reads will not conflict again
    _cluster: str = ""  # has issued both


class LockBusy(Error):
    """Another process still held the lock, or was the leader, when the wait ended."""

    code = "LOCK_BUSY"


class VersionTooOld(Error):
    """The snapshot or version is older than the nodes' --gc-window, or from another cluster."""

    code = "VERSION_TOO_OLD"


class SessionEnded(Error):
    """The session has ended, or may have, or its lock or leadership was lost."""

    code = "SESSION_ENDED"


class Unavailable(Error):
    """No node served the call before the timeout."""

    code = "UNAVAILABLE"


class ReadOnly(Unavailable):
    """A disk or a quota is full, a prefix is being restored, or the cluster allows no writes."""

    code = "READ_ONLY"


class RequestAborted(Unavailable):
    """The request was not applied, and needs a new ID. The client retries until its timeout."""

    code = "REQUEST_ABORTED"


class OutcomeUnknown(Error):
    """The write may have been applied, or may be later."""

    code = "OUTCOME_UNKNOWN"
    maybe_applied = True


class BatchFailed(Error):
    """Some calls of a batch have failed. Each call's Result has its own value or error.

    maybe_applied is true if any write of the batch was applied, or may have been.
    """

    code = "BATCH_FAILED"
    errors: tuple[Error, ...] = ()  # of the failed calls, in their order


_CLASSES: dict[str, type[Error]] = {
    **{
        c.code: c
        for c in (
            InvalidArgument,
            TooLarge,
            PermissionDenied,
            Unauthenticated,
            ConditionFailed,
            Conflict,
            VersionTooOld,
            SessionEnded,
            Unavailable,
            ReadOnly,
            RequestAborted,
            OutcomeUnknown,
        )
    },
    "OVERLOADED": Unavailable,
    "REQUEST_ID_REUSED": InvalidArgument,
}


def from_json(fields: dict[str, Any]) -> Error:
    """Return the exception for an Error message."""
    code = str(fields["code"])
    kind = OutcomeUnknown if fields["maybe_applied"] else _CLASSES.get(code, Error)
    error = kind(fields.get("message", code))
    error.code = code
    if isinstance(error, Conflict):
        error.retry_token = fields.get("retry_token", "")
        error.snapshot = int(fields.get("snapshot", 0))
    return error
