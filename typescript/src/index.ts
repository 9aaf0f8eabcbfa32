// The client for Flotilla. docs/guide/typescript.md is its guide.

export { Client } from "./client.js";
export * from "./errors.js";
export { type NodeOptions, startNode, type TestNode } from "./testing.js";
export type * from "./types.js";
