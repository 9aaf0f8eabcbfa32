// Package console serves the web console. It runs in the flotilla command, on loopback, and reaches
// the cluster through an ordinary client with the caller's credentials. Nodes know nothing of it.
//
// A page is an ES module in assets, registered with [Server.AddPage], and the JSON routes that it
// calls, registered with [Server.Handle]. There is no build step. The shared modules are:
//
//	app.js     the frame, the router, and the view object that a page's module receives
//	api.js     requests and polling
//	dom.js     element construction and in-place updates; it only ever sets text
//	format.js  numbers, times and keys; its now, never the browser's clock, gives the present
//	ui.js      tables, cards, dialogs and other components, styled by console.css
//	list.js    searching, sorting and paging, for every table that can be long
//	rows.js    keyboard movement between the rows of every table
//	health.js  the verdict and the findings, which the frame and the pages share
//	chart.js   time series charts
//
// Keys are arbitrary bytes, so JSON fields and URLs carry them in hex, like key_hex in the CLI's
// output. Integers that can exceed 53 bits are sent as strings.
//
// The console handles 32 queries, 16 live streams and 48 MiB request bodies. It fetches up to 1,000
// events, clients and slow requests, and 200 locks and sessions. The Keys page shows the first 64
// KiB of a value, the newest 50 live changes, and diffs of the first 128 KiB of each version.
//
// Whoever can use the console acts as the caller. auth.go explains how other local users and other
// web sites are kept out.
package console
