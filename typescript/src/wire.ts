// The JSON messages of proto/apipb/flotilla.proto. Bytes are base64, and 64-bit integers strings.

import * as errors from "./errors.js";

export interface Span {
  start: string;
  end: string;
  prefix?: string;
}

export interface Row {
  key: string;
  value: string;
  version: string;
  expires_ms: string;
  is_prefix?: true;
}

export interface ReadRequest {
  keys?: string[];
  spans?: Span[];
  snapshot?: string;
  limit?: number;
  reverse?: boolean;
  keys_only?: boolean;
  cursor?: string;
  view_token?: string;
  delimiter?: string;
}

export interface Condition {
  key: string;
  exists?: boolean;
  version?: string;
  value?: string;
}

export interface Write {
  key: string;
  put?: string;
  delete?: true;
  add?: string;
  ttl_ms?: number;
  keep_ttl?: true;
  session?: string;
}

export interface CommitRequest {
  request_id?: string;
  issued?: string;
  single_use_id?: true;
  snapshot?: string;
  read_keys?: string[];
  read_spans?: Span[];
  conditions?: Condition[];
  writes: Write[];
  retry_token?: string;
}

export interface DeleteRangeRequest {
  span?: Partial<Span>;
  all?: true;
  to_end?: true;
  snapshot?: string;
}

export interface ErrorMessage {
  code: string;
  message?: string;
  maybe_applied: boolean;
  retry_token?: string;
  snapshot?: string;
}

export interface BatchResult {
  index: number;
  read?: Responses["read"];
  commit?: Responses["commit"];
  error?: ErrorMessage;
  oversized?: boolean;
}

/** The response of each route. */
export interface Responses {
  read: { rows: Row[]; snapshot: string; cursor: string; view_token?: string };
  commit: { version: string };
  batch: { results: BatchResult[] };
  watch: { events: (Row & { deleted: boolean })[]; version: string };
  progress: { version: string; last_change: string };
  "delete-range": { deleted: string };
  "create-session": { session: string };
  "keep-alive": { session: string };
  "end-session": { found: boolean };
}

export type Path = keyof Responses;

/** A field of each response. It tells a node from some other server that also sends JSON. */
export const requiredField: { [P in Path]: keyof Responses[P] } = {
  read: "snapshot",
  commit: "version",
  batch: "results",
  watch: "events",
  progress: "last_change",
  "delete-range": "deleted",
  "create-session": "session",
  "keep-alive": "session",
  "end-session": "found",
};

const classes: Partial<Record<string, typeof errors.FlotillaError>> = {
  INVALID_ARGUMENT: errors.InvalidArgument,
  REQUEST_ID_REUSED: errors.InvalidArgument,
  TOO_LARGE: errors.TooLarge,
  PERMISSION_DENIED: errors.PermissionDenied,
  UNAUTHENTICATED: errors.Unauthenticated,
  CONDITION_FAILED: errors.ConditionFailed,
  CONFLICT: errors.Conflict,
  VERSION_TOO_OLD: errors.VersionTooOld,
  SESSION_ENDED: errors.SessionEnded,
  UNAVAILABLE: errors.Unavailable,
  OVERLOADED: errors.Unavailable,
  READ_ONLY: errors.ReadOnly,
  REQUEST_ABORTED: errors.RequestAborted,
  OUTCOME_UNKNOWN: errors.OutcomeUnknown,
};

export function toError(message: ErrorMessage, cluster: string): errors.FlotillaError {
  const kind = message.maybe_applied ? errors.OutcomeUnknown : classes[message.code];
  const error = new (kind ?? errors.FlotillaError)(message.message ?? message.code);
  error.code = message.code;
  if (error instanceof errors.Conflict) {
    const snapshot = BigInt(message.snapshot ?? 0);
    error.retry = { token: message.retry_token ?? "", snapshot, cluster };
  }
  return error;
}

/** Reports whether another node, or a later attempt, may serve the same request. */
export function isTransient({ code }: errors.FlotillaError): boolean {
  return code === "UNAVAILABLE" || code === "OVERLOADED" || code === "OUTCOME_UNKNOWN";
}
