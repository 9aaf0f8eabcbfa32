package placement

import (
	"bytes"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/placement/rules"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// rereadAfter is the delay before a new driver reads the settings a second time, in case a write by
// the previous driver was still in flight.
const rereadAfter = 10 * time.Second

// readAll reads the membership states, settings, rules, quotas and access list. It calls the
// callback once, unless the tenure ends first.
func (d *Driver) readAll(then func(error)) {
	start, _ := meta.MembershipSpan()
	d.readMemberships(start, func(err error) {
		if err != nil {
			then(err)
			return
		}
		d.readKey(meta.SettingsKey, d.applySettings, func(err error) {
			if err != nil {
				then(err)
				return
			}
			d.readKey(meta.RulesKey, d.applyRules, func(err error) {
				if err != nil {
					then(err)
					return
				}
				d.readKey(meta.QuotasKey, d.applyQuotas, func(err error) {
					if err != nil {
						then(err)
						return
					}
					d.readKey(meta.AccessKey, d.applyAccess, then)
				})
			})
		})
	})
}

// readMemberships reads the membership states of all nodes, page by page.
func (d *Driver) readMemberships(start []byte, then func(error)) {
	tenure := d.edits
	_, end := meta.MembershipSpan()
	d.cfg.KV.Scan(start, end, registryPage, func(rows []meta.KeyValue, err error) {
		if tenure.Closed() {
			return
		}
		for _, row := range rows {
			var s metapb.NodeStanding
			if err == nil {
				s, err = decodeMembership(row.Key, row.Value, row.Version)
			}
			if err == nil {
				d.cluster.setMembership(d.cluster.node(meta.NodeIDOf(row.Key)), s, row.Version)
			}
		}
		if err == nil && len(rows) >= registryPage {
			d.readMemberships(append(bytes.Clone(rows[len(rows)-1].Key), 0), then)
			return
		}
		then(err)
	})
}

func (d *Driver) readKey(
	key string, take func([]byte, hlc.Timestamp) error, then func(error),
) {
	tenure := d.edits
	d.cfg.KV.Get([]byte(key), func(value []byte, version hlc.Timestamp, err error) {
		if tenure.Closed() {
			return
		}
		if err == nil && version != 0 {
			err = take(value, version)
		}
		then(err)
	})
}

func (d *Driver) applySettings(value []byte, version hlc.Timestamp) error {
	if version < d.cluster.settingsVersion {
		return nil // stale read
	}
	s := &metapb.PlacementSettings{}
	if err := proto.Unmarshal(value, s); err != nil {
		return fmt.Errorf("read placement settings from range 1: %w", err)
	}
	d.cluster.settings, d.cluster.settingsVersion = s, version
	d.cluster.nodesChanged()
	return nil
}

// applyRules installs the stored rules. If they do not compile, it returns an error rather than
// falling back to other rules, which could move every range.
func (d *Driver) applyRules(value []byte, _ hlc.Timestamp) error {
	p := &metapb.RuleSet{}
	if err := proto.Unmarshal(value, p); err != nil {
		return fmt.Errorf("read placement rules from range 1: %w", err)
	}
	if p.GetVersion() <= d.cluster.ruleSet.Version() {
		return nil
	}
	s, faults := rules.New(p)
	if len(faults) > 0 {
		return fmt.Errorf("read placement rules from range 1: %s", strings.Join(faults, "; "))
	}
	d.cluster.setRules(s)
	return nil
}

// reread reads the settings a second time; see rereadAfter.
func (d *Driver) reread() {
	if d.readTwice || d.cluster.now < d.cluster.since+rereadAfter {
		return
	}
	d.readTwice = true
	d.readAll(func(err error) {
		if err != nil {
			d.log.Warn("cannot reread placement settings", "error", err)
		}
	})
}

// Pause stops or resumes the planning of new operators, and stores the setting in range 1. Running
// operators and manual requests are unaffected. done is called once, possibly before Pause returns,
// with ErrRetry if the driver is not ready.
func (d *Driver) Pause(
	paused bool, by string, done func(*metapb.PlacementSettings, error),
) {
	if !d.Active() {
		done(nil, fmt.Errorf("%w: this node is not the placement driver", meta.ErrRetry))
		return
	}
	want := &metapb.PlacementSettings{Paused: paused}
	if paused {
		if want.PausedBy = by; by == "" {
			want.PausedBy = "an unknown user"
		}
	}
	d.edits.Start(&meta.Edit{
		Key: []byte(meta.SettingsKey),
		Decide: func(old []byte, version hlc.Timestamp) ([]byte, bool, error) {
			known := &metapb.PlacementSettings{}
			if err := proto.Unmarshal(old, known); err != nil {
				return nil, false, fmt.Errorf("read placement settings: %w", err)
			}
			next, err := marshal(want)
			return next, !proto.Equal(known, want), err
		},
		Done: func(value []byte, version hlc.Timestamp, err error) {
			if err == nil {
				err = d.applySettings(value, version)
			}
			if err != nil {
				done(nil, err)
				return
			}
			d.log.Info("placement paused or resumed", "op", describePause(d.cluster.settings))
			done(d.cluster.settings, nil)
		},
	})
}

func describePause(s *metapb.PlacementSettings) string {
	if s.GetPaused() {
		return "paused by " + s.GetPausedBy()
	}
	return "resumed"
}

// Rules returns the current rules. The caller must not modify them.
func (d *Driver) Rules() *metapb.RuleSet { return d.cluster.ruleSet.Proto() }

// SetRules validates and stores rules or, with DryRun, reports what would move. Invalid rules are
// reported as faults in the reply, not as an error, and change nothing. The request must carry the
// version it replaces (0 if none was ever stored); otherwise the error wraps ErrRefused. done is
// called once, possibly before SetRules returns, with ErrRetry if the driver is not ready.
func (d *Driver) SetRules(
	r *adminpb.SetRulesRequest, done func(*adminpb.SetRulesReply, error),
) {
	c := d.cluster
	switch {
	case !d.Active():
		done(nil, fmt.Errorf("%w: this node is not the placement driver", meta.ErrRetry))
		return
	case !d.planning:
		done(nil, fmt.Errorf("%w: not all nodes have reported their ranges yet", meta.ErrRetry))
		return
	case r.GetRules().GetVersion() != c.ruleSet.Version():
		done(nil, staleRules(c.ruleSet.Version(), r.GetRules().GetVersion()))
		return
	}
	next := proto.CloneOf(r.GetRules())
	next.Version++
	set, faults := rules.New(next)
	faults = append(faults, rules.CheckVersion(next, d.version)...)
	reply := &adminpb.SetRulesReply{Rules: next, Faults: faults}
	if len(faults) == 0 {
		reply.Faults, reply.Warnings = rules.Check(set, c.ruleSet, c.localities())
	}
	if len(reply.Faults) > 0 {
		done(reply, nil)
		return
	}
	d.preview(set, reply, func(reply *adminpb.SetRulesReply, err error) {
		if err != nil || r.GetDryRun() {
			done(reply, err)
			return
		}
		d.storeRules(r.GetRules().GetVersion(), next, set, func(err error) {
			if err != nil {
				done(nil, err)
				return
			}
			done(reply, nil)
		})
	})
}

// ErrRefusedBriefly is the ErrRefused that a healthy cluster gives for a few seconds: a node has
// only just started, or a range's leadership is being transferred.
var ErrRefusedBriefly = fmt.Errorf("%w", ErrRefused)

// ErrChanged means that a request was based on outdated state. It is always wrapped together with
// ErrRefused.
var ErrChanged = errors.New("concurrent change")

func staleRules(now, given uint64) error {
	if given == 0 {
		return fmt.Errorf("%w: %w: the rules are now at version %d, but your file was created before any were set; get the rules again and reapply your change", ErrRefused, ErrChanged, now)
	}
	return fmt.Errorf("%w: %w: the rules are now at version %d, but your file is based on version %d; get the rules again and reapply your change", ErrRefused, ErrChanged, now, given)
}

func marshal(m proto.Message) ([]byte, error) {
	return proto.MarshalOptions{Deterministic: true}.Marshal(m)
}

// storeRules replaces the rules of the given version and installs the new set.
func (d *Driver) storeRules(
	over uint64, p *metapb.RuleSet, set *rules.Set, done func(error),
) {
	next, err := marshal(p)
	if err != nil {
		done(err)
		return
	}
	d.edits.Start(&meta.Edit{
		Key: []byte(meta.RulesKey),
		Decide: func(old []byte, version hlc.Timestamp) ([]byte, bool, error) {
			if version != 0 && bytes.Equal(old, next) {
				// already written, possibly by an attempt whose outcome was lost
				return nil, false, nil
			}
			known := &metapb.RuleSet{}
			if err := proto.Unmarshal(old, known); err != nil {
				return nil, false, fmt.Errorf("read placement rules: %w", err)
			}
			if known.GetVersion() != over {
				return nil, false, staleRules(known.GetVersion(), over)
			}
			return next, true, nil
		},
		Done: func(_ []byte, _ hlc.Timestamp, err error) {
			if err == nil && set.Version() > d.cluster.ruleSet.Version() {
				d.log.Info("placement rules changed", "op", fmt.Sprint(set.Version()))
				d.cluster.setRules(set)
			}
			done(err)
		},
	})
}

// localities returns the labels of all members that are not leaving, live or not.
func (c *cluster) localities() []rules.Labels {
	var all []rules.Labels
	for _, id := range c.order {
		if n := c.nodes[id]; n.desc != nil && n.membership < memberDecommissioning {
			all = append(all, n.labels)
		}
	}
	return all
}
