/** A call has failed. It has written nothing, unless `maybeApplied` is true. */
export class FlotillaError extends Error {
  override name = "FlotillaError";
  /** The error code of the API, such as `"CONDITION_FAILED"`. */
  code = "INTERNAL";
  maybeApplied = false;
}

/** An argument is wrong, the client is closed, or a value to add to is not an integer. */
export class InvalidArgument extends FlotillaError {
  override name = "InvalidArgument";
  override code = "INVALID_ARGUMENT";
}

/** A key, value or transaction exceeds its limit. */
export class TooLarge extends InvalidArgument {
  override name = "TooLarge";
  override code = "TOO_LARGE";
}

/** The user lacks a permission. */
export class PermissionDenied extends FlotillaError {
  override name = "PermissionDenied";
  override code = "PERMISSION_DENIED";
}

/** The client has no valid certificate or token, or cannot verify the node's certificate. */
export class Unauthenticated extends PermissionDenied {
  override name = "Unauthenticated";
  override code = "UNAUTHENTICATED";
}

/** The condition of a write does not hold. */
export class ConditionFailed extends FlotillaError {
  override name = "ConditionFailed";
  override code = "CONDITION_FAILED";
}

/** A transaction kept conflicting with others until the timeout. */
export class Conflict extends FlotillaError {
  override name = "Conflict";
  override code = "CONFLICT";
  /** @internal For the next attempt. At `snapshot`, the same reads cannot conflict again. */
  retry = { token: "", snapshot: 0n, cluster: "" };
}

/** Someone else still held the lock, or was the leader, after `waitMs`. */
export class LockBusy extends FlotillaError {
  override name = "LockBusy";
  override code = "LOCK_BUSY";
}

/** The snapshot or position is older than the nodes' `--gc-window`, or from another cluster. */
export class VersionTooOld extends FlotillaError {
  override name = "VersionTooOld";
  override code = "VERSION_TOO_OLD";
}

/** The session has ended, or may have, or its lock or leadership was lost. */
export class SessionEnded extends FlotillaError {
  override name = "SessionEnded";
  override code = "SESSION_ENDED";
}

/** No node served the call before the timeout. */
export class Unavailable extends FlotillaError {
  override name = "Unavailable";
  override code = "UNAVAILABLE";
}

/**
 * A disk or a quota is full, a prefix is being restored, or the cluster allows no writes.
 */
export class ReadOnly extends Unavailable {
  override name = "ReadOnly";
  override code = "READ_ONLY";
}

/** The write was not applied, and needs a new request ID. The client retries until its timeout. */
export class RequestAborted extends Unavailable {
  override name = "RequestAborted";
  override code = "REQUEST_ABORTED";
}

/** The write may have been applied, or may be later. */
export class OutcomeUnknown extends FlotillaError {
  override name = "OutcomeUnknown";
  override code = "OUTCOME_UNKNOWN";
  override maybeApplied = true;
}
