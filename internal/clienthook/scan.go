package clienthook

// ScanBytes returns a client.ScanOption for a loop that stops after about n bytes, and no earlier.
// The scan requests them at once, instead of starting with small pages.
//
//lint:allow package-var set once, when package client is initialized
var ScanBytes func(n int) any
