// The entry point for bundlers, which is built as an ES module. An ES bundle has no `require`, with
// which the CommonJS build would load the modules of Node.js. Runtimes load only that build, so that
// `import` and `require` give the same classes.

export * from "./index.js";
// As for an import of the CommonJS build.
export * as default from "./index.js";
