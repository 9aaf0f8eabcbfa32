package server

import (
	"cmp"

	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// versionRequests holds the cluster versions requested since the last report, or 0.
//
// A request is reported once, and its sender repeats it for as long as it waits. If reports
// repeated it, a request that was refused during an upgrade would end rollback long afterwards.
type versionRequests struct{ needed, wanted version.Cluster }

// requestVersion asks the driver for a version that a client's request needs. The lowest goes
// first, because an older node may rule out a higher one.
func (r *reporter) requestVersion(v version.Cluster) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.versions.needed = min(cmp.Or(r.versions.needed, v), v)
	r.wake.Give()
}

// suggestVersion tells the driver about a version that work could use, but can do without.
func (r *reporter) suggestVersion(v version.Cluster) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.versions.wanted = min(cmp.Or(r.versions.wanted, v), v)
}

// takeVersionRequests moves the requested versions into a report.
func (r *reporter) takeVersionRequests(report *metapb.NodeReport) {
	r.mu.Lock()
	defer r.mu.Unlock()
	report.NeedsVersion, report.WantsVersion = uint64(r.versions.needed), uint64(r.versions.wanted)
	r.versions = versionRequests{}
}
