// Where a watch continues. Applications get it as a string, which is the same in every client.

export interface Position {
  /** 0 is the present. */
  version: bigint;
  /** It is empty if a proxy has dropped the header. */
  cluster: string;
}

const unknownCluster = "0".repeat(16);

export function isPosition(value: unknown): boolean {
  return typeof value === "string" && /^[0-9a-f]{16}-(?!0{16})[0-9a-f]{16}$/.test(value);
}

export function encodePosition({ version, cluster }: Position): string {
  return `${cluster || unknownCluster}-${version.toString(16).padStart(16, "0")}`;
}

/** The text must have passed `isPosition`. */
export function decodePosition(text: string): Position {
  const [cluster, version] = [text.slice(0, 16), BigInt(`0x${text.slice(17)}`)];
  return { version, cluster: cluster === unknownCluster ? "" : cluster };
}
