// The reasons for which a request gets no answer from a node.

import * as errors from "./errors.js";

/** A request got no answer from a node. Unless `notRun` is set, it may have been applied. */
export class Failure extends Error {
  notRun = false;
  /** No connection could be opened. */
  unreachable = false;
}

/** The node belongs to an unrelated cluster. A proxy may have tried another node before it. */
export class ForeignCluster extends Failure {
  constructor(found: string, own: string) {
    super(
      `it belongs to cluster ${found}, which has not taken over from this client's cluster ${own}: correct the endpoints, or create a new client to use that cluster`,
    );
  }
}

/** A server has turned a request away, and would do so again. Another server may accept it. */
export class Refusal extends Failure {
  override notRun = true;

  /**
   * @param ofClient The other servers would probably refuse too.
   * @param tries How many refusals end a call. A load balancer may have one bad backend.
   */
  constructor(
    readonly kind: typeof errors.FlotillaError,
    message: string,
    readonly ofClient: boolean,
    readonly tries = 3,
  ) {
    super(message);
  }
}

// Node.js, Deno and Bun use different TLS libraries, so these match codes as well as messages.
const clientCertificateRefused = /alert.*(certificate|unknown.?ca|denied)/i;
const serverCertificateRefused = /cert|issuer|signature|invalid_(ca|purpose)/i;
const noTls = /wrong.version.number|packet.length.too.long|InvalidContentType/i;

/**
 * Explains an error of the socket or of the TLS handshake. Its code does not tell whether anything
 * was sent: after an ICMP message, an open socket fails with `ECONNREFUSED` too.
 */
export function networkFailure(
  error: NodeJS.ErrnoException,
  connected: boolean,
  tls: boolean,
): Failure {
  const code = error.code ?? "";
  const text = (error.message.includes(code) ? error.message : `${code} ${error.message}`).trim();
  if (tls && clientCertificateRefused.test(text)) {
    return new Refusal(
      errors.Unauthenticated,
      `the client certificate was refused: it is missing, revoked, expired or from another CA; issue one with "flotilla cert client" (${text})`,
      true,
    );
  }
  if (tls && serverCertificateRefused.test(code)) {
    return new Refusal(
      errors.Unauthenticated,
      `cannot verify the node's certificate: pass the cluster's ca, and use a name that the certificate lists (${text})`,
      false,
      5,
    );
  }
  if (tls && noTls.test(text)) {
    return new Refusal(
      errors.Unavailable,
      "the port has no TLS: connect without certificates or a token",
      false,
    );
  }
  if (!connected) return Object.assign(new Failure(text), { notRun: true, unreachable: true });
  return new Failure(code.startsWith("HPE_") ? `${text}; is this a node's --api port?` : text);
}

const proxyRefusals: Partial<Record<number, typeof errors.FlotillaError>> = {
  401: errors.Unauthenticated,
  403: errors.PermissionDenied,
  407: errors.Unauthenticated,
  413: errors.TooLarge,
  414: errors.TooLarge,
  431: errors.TooLarge,
};
// These invite a retry, or belong to a node's answer whose body was lost.
const retriedStatuses = [408, 409, 410, 412, 421, 425, 429];

/** Explains a response that is not a node's. */
export function httpFailure(status: number, body: string): Failure {
  const text = `HTTP ${status} ${JSON.stringify(body.slice(0, 100))}`;
  const kind = proxyRefusals[status];
  if (kind) {
    return new Refusal(
      kind,
      `${text}; a proxy has refused the request: check its settings`,
      true,
      1,
    );
  }
  const wrongServer = `${text}; is this a node's --api port?`;
  if ((status >= 300 && status < 452) || status === 501 || status === 505) {
    if (!retriedStatuses.includes(status))
      return new Refusal(errors.Unavailable, wrongServer, false);
  }
  return new Failure(status === 200 ? wrongServer : text);
}
