package sim

import (
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// This file mirrors the services with which package server chooses snapshots for clients.

// proxyTimeout matches the timeout in package server.
const proxyTimeout = 1500 * time.Millisecond

func (s *Sim) finalized() bool { return s.loop.now >= s.options.Finalize }

// lacksSnapshots reports whether the node refuses these verbs, as one of the previous release does.
func (n *node) lacksSnapshots() bool {
	return !n.sim.finalized() && n.sim.options.Seed>>(n.id%8)&1 == 0
}

// Nodes implements core.NodeLister.
func (c *client) Nodes() []ids.NodeID {
	all := c.sim.joined()
	nearest := c.id % len(all)
	return slices.Concat(all[nearest:], all[:nearest])
}

// callForClient runs a request in the node's own client.
func (n *node) callForClient(r *kv.Request, deadline time.Duration, done func(*kv.Response)) {
	n.ensureResolver()
	if n.sim.options.Focus == FocusScenes {
		n.resolver.far = 8 * n.sim.net.profile.max
	}
	n.resolver.core.SetNode(n.id)
	n.resolver.start(&core.Call{Request: *r, Deadline: deadline, Done: func(r *kv.Response) {
		own := *r
		n.after(0, func() { done(&own) })
	}})
}

// collectClocks implements ranges.Config.CollectClocks.
func (n *node) collectClocks(r *kv.Request, done func(*kv.Response)) {
	switch {
	case n.lacksSnapshots():
		done(&kv.Response{Code: kv.CodeUnknownVerb})
	case r.ClocksMode() != kv.ClocksPing:
		n.callForClient(kv.CollectClocks(kv.ClocksHere), 0, func(r *kv.Response) {
			if len(r.Spans()) > 0 {
				n.sim.count("views_uncovered")
			}
			_ = n.clock.Update(r.Timestamp)
			done(r)
		})
	case !n.table.Leads(1):
		done(&kv.Response{})
	default:
		n.table.Submit(&kv.Request{
			Verb: kv.VerbReadTimestamp, Key: []byte{kv.SystemPrefix},
			End: []byte{kv.SystemPrefix, 0},
		}, func(r *kv.Response) {
			current := r.Code == kv.CodeOK
			n.after(0, func() {
				if n.activateDriver(); current {
					done(kv.NodeList(n.driver.Quorums()))
				} else {
					done(&kv.Response{})
				}
			})
		})
	}
}

// activateDriver makes the driver follow the leadership of range 1. It restarts in each term.
func (n *node) activateDriver() {
	before := n.driverTerm
	n.driverTerm = n.table.LeadingTerm(1)
	leads := n.driverTerm != 0 && (before == 0 || before == n.driverTerm)
	n.driver.SetActive(leads, n.physical.Monotonic())
}

// chooseSnapshot implements ranges.Config.ChooseSnapshot.
func (n *node) chooseSnapshot(r *kv.Request, done func(*kv.Response)) {
	if n.lacksSnapshots() {
		done(&kv.Response{Code: kv.CodeUnknownVerb})
		return
	}
	n.sim.count("snapshots_chosen_by_nodes")
	n.callForClient(&kv.Request{
		Verb: kv.VerbNodeRead, Flags: kv.FlagKeysOnly | kv.FlagBrief, Key: r.Checks[0].Key,
		Checks: r.Checks, Age: r.Timestamp,
	}, n.sim.loop.now+proxyTimeout, func(r *kv.Response) {
		if r.Code == kv.CodeUnavailable {
			r.Code = kv.CodeLocked
		}
		done(&kv.Response{Code: r.Code, Message: r.Message, Timestamp: r.Timestamp})
	})
}
