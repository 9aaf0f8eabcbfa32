// The token and the TLS settings of a client.

import type { Buffer } from "node:buffer";
import { createPrivateKey, X509Certificate } from "node:crypto";
import process from "node:process";

import { toBuffer } from "./data.js";
import { InvalidArgument } from "./errors.js";
import type { ClientOptions } from "./types.js";

type Pems = Partial<Record<"ca" | "cert" | "key", string>>;

/** Returns an environment variable. Under Deno, a program may lack the permission to read it. */
export function environment(name: string): string | undefined {
  try {
    return process.env[name]?.trim();
  } catch {
    return undefined;
  }
}

/** A lookup that has found no credentials must not select another user's. */
function defaultToken(options: ClientOptions): string {
  const token = environment("FLOTILLA_TOKEN") ?? "";
  const name = ["token", "cert"].find((each) => each in options);
  if (token && name) {
    throw new InvalidArgument(
      `${name} is undefined: pass a value, or omit ${name} for $FLOTILLA_TOKEN`,
    );
  }
  return token;
}

/** A file may have been cut short, or be in the middle of its renewal. */
function checkCertificates(pem: string, name: string): void {
  const begin = "-----BEGIN CERTIFICATE-----";
  try {
    const blocks = pem.split(begin).slice(1);
    if (blocks.length === 0) throw new Error("it has no certificate");
    for (const block of blocks) new X509Certificate(begin + block);
  } catch (cause) {
    throw new InvalidArgument(`${name} is not a whole PEM file of certificates: ${String(cause)}`, {
      cause,
    });
  }
}

export class Credentials {
  readonly needTls: boolean;
  // These are private fields, so that printing a client does not show them.
  readonly #token: string;
  readonly #options: ClientOptions;
  #pems: Pems;

  constructor(
    options: ClientOptions,
    private readonly log: (message: string) => void,
  ) {
    this.#options = { ...options };
    this.#token = options.token?.trim() ?? (options.cert ? "" : defaultToken(options));
    if (!/^[!-~]*$/.test(this.#token)) {
      throw new InvalidArgument(
        'the token has a space or a special character: pass what "flotilla access token" has printed',
      );
    }
    if ((options.cert === undefined) !== (options.key === undefined)) {
      throw new InvalidArgument("give both cert and key, or neither");
    }
    this.#pems = this.#load();
    this.needTls = this.#token !== "" || Object.keys(this.#pems).length > 0;
  }

  get authorization(): string {
    return this.#token && `Bearer ${this.#token}`;
  }

  /** Returns the settings for new connections. */
  pems(): Pems {
    try {
      this.#pems = this.#load();
    } catch (error) {
      // The files may be half replaced.
      this.log(`cannot read the certificates, so the previous ones stay: ${String(error)}`);
    }
    return this.#pems;
  }

  #load(): Pems {
    const pems: Pems = {};
    for (const name of ["ca", "cert", "key"] as const) {
      const source = this.#options[name];
      if (source === undefined) continue;
      const pem: Buffer = toBuffer(typeof source === "function" ? source() : source, name);
      if (!pem.includes("-----BEGIN ")) {
        throw new InvalidArgument(
          `${name} is not in PEM format: pass the file's contents, as in readFileSync(path)`,
        );
      }
      pems[name] = pem.toString().replace(/^\uFEFF/, "");
      if (name !== "key") checkCertificates(pem.toString(), name);
      else if (pem.includes("ENCRYPTED")) {
        throw new InvalidArgument("key has a passphrase: pass the decrypted key");
      }
    }
    try {
      const { cert, key } = pems;
      if (cert && key && !new X509Certificate(cert).checkPrivateKey(createPrivateKey(key))) {
        throw new Error("the key belongs to another certificate");
      }
    } catch (cause) {
      throw new InvalidArgument(`cannot use cert and key: ${String(cause)}`, { cause });
    }
    return pems;
  }
}
