package clienthook

// ScanBytes returns a client.ScanOption for a loop that stops after about n bytes, and no earlier.
// The scan requests them at once, instead of starting with small pages.
//
//lint:allow package-var set once, when package client is initialized
var ScanBytes func(n int) any

// ValidatedScan is a client.ScanOption for a scan with a limit, in a transaction whose results are
// used only if it commits. The scan keeps a first page that was cut short, instead of reading it
// again at a timestamp from all leaders of the span.
//
//lint:allow package-var set once, when package client is initialized
var ValidatedScan any
