// Where a watch continues. Applications get it as a string, which is the same in every client.

export interface Position {
  /** 0 is the present. */
  version: bigint;
  /** It is empty if a proxy has dropped the header. */
  cluster: string;
}

// No cluster has this ID, so none takes such a position for its own.
const unknownCluster = "0".repeat(16);

export function isPosition(value: unknown): boolean {
  return typeof value === "string" && /^[0-9a-f]{16}-(?!0{16})[0-9a-f]{16}$/.test(value);
}

export function encodePosition({ version, cluster }: Position): string {
  return `${cluster || unknownCluster}-${version.toString(16).padStart(16, "0")}`;
}

/** The text must have passed `isPosition`. */
export function decodePosition(text: string): Position {
  return { version: BigInt(`0x${text.slice(17)}`), cluster: text.slice(0, 16) };
}
