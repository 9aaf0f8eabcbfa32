package restore

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/authpb"
	"google.golang.org/protobuf/proto"

	model "github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/etcd/rbac"
	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops/bulk"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// This file describes what a restore changes besides keys. It runs before the first write, so a dry
// run, a restore and one that is interrupted all say the same.

func (r *Result) changef(format string, args ...any) {
	r.Changes = append(r.Changes, fmt.Sprintf(format, args...))
}

// diffNamed describes the difference between two lists of messages. It names the fields that
// differ but not their values, which may be password hashes.
func diffNamed[M proto.Message](current, next []M, name func(M) string) (lines []string) {
	old := map[string]M{}
	for _, m := range current {
		old[name(m)] = m
	}
	for _, m := range next {
		was, exists := old[name(m)]
		if delete(old, name(m)); !exists {
			lines = append(lines, "add "+name(m))
			continue
		}
		var differing []string
		a, b := was.ProtoReflect(), m.ProtoReflect()
		for i, fields := 0, a.Descriptor().Fields(); i < fields.Len(); i++ {
			if f := fields.Get(i); !a.Get(f).Equal(b.Get(f)) {
				differing = append(differing, string(f.Name()))
			}
		}
		if len(differing) > 0 {
			lines = append(lines, fmt.Sprintf("change %s (%s)", name(m), strings.Join(differing, ", ")))
		}
	}
	for _, gone := range slices.Sorted(maps.Keys(old)) {
		lines = append(lines, "remove "+gone)
	}
	return lines
}

func describeRules(current, next *metapb.RuleSet) []string {
	return diffNamed(current.GetRules(), next.GetRules(), func(r *metapb.Rule) string {
		return fmt.Sprintf("placement rule %q", r.GetName())
	})
}

// describeAccess compares tokens by their expiry, because the cluster hides their hashes.
func describeAccess(current, next *metapb.AccessList) (lines []string) {
	if current.GetVersion() == 0 {
		lines = append(lines, "turn access control on")
	}
	current, next = proto.CloneOf(current), proto.CloneOf(next)
	for _, e := range slices.Concat(current.GetEntries(), next.GetEntries()) {
		for _, t := range e.GetTokens() {
			t.Hash = nil
		}
	}
	name := func(e *metapb.AccessEntry) string {
		if role, is := strings.CutPrefix(e.GetName(), access.RolePrefix); is {
			return fmt.Sprintf("role %q", role)
		}
		return fmt.Sprintf("user %q", e.GetName())
	}
	return append(lines, diffNamed(current.GetEntries(), next.GetEntries(), name)...)
}

// keyspaceConfig is what a keyspace has besides its keys and leases.
type keyspaceConfig struct {
	head model.Head
	auth rbac.State
}

// configReader collects the configuration of each keyspace in a stream, by its head.
type configReader struct {
	rows.Iterator
	configs map[string]*keyspaceConfig
}

// Next implements rows.Iterator. It leaves malformed rows for keyspace.List to report.
func (c configReader) Next() (rows.Row, error) {
	row, err := c.Iterator.Next()
	if head, relative, ok := kv.CutKeyspaceKey(row.Key); ok && len(relative) == 0 {
		h, _ := model.DecodeHead(row.Value)
		c.configs[string(head)] = &keyspaceConfig{head: h}
	} else if config := c.configs[string(head)]; ok && config != nil {
		_ = model.DecodeAuthContent(&config.auth, relative, row.Value)
	}
	return row, err
}

// describeKeyspace describes the change from one configuration to another.
func describeKeyspace(current, next *keyspaceConfig) (lines []string) {
	switch {
	case current.auth.Enabled && !next.auth.Enabled:
		lines = append(lines, "turn authentication OFF")
	case !current.auth.Enabled && next.auth.Enabled:
		lines = append(lines, "turn authentication on")
	}
	lines = slices.Concat(lines,
		diffNamed(current.auth.Users, next.auth.Users,
			func(u *authpb.User) string { return fmt.Sprintf("user %q", u.GetName()) }),
		diffNamed(current.auth.Roles, next.auth.Roles,
			func(r *authpb.Role) string { return fmt.Sprintf("role %q", r.GetName()) }))
	a, b := &current.head, &next.head
	setting := func(name string, from, to int64, unit string) {
		show := func(n int64) string {
			if n == 0 {
				return "the default"
			}
			return humanize.Plural(n, unit)
		}
		if from != to {
			lines = append(lines, fmt.Sprintf("change the %s from %s to %s", name, show(from), show(to)))
		}
	}
	setting("quota", a.Quota, b.Quota, "byte")
	setting("retention", a.Keep, b.Keep, "second")
	setting("retention", a.KeepRevisions, b.KeepRevisions, "revision")
	setting("transaction limit", a.MaxTxnOps, b.MaxTxnOps, "operation")
	setting("request limit", a.MaxRequestBytes, b.MaxRequestBytes, "byte")
	if a.Full {
		lines = append(lines, "clear the NOSPACE alarm")
	}
	return lines
}

// planKeyspaces returns the keyspaces that the restore loads or removes.
func (r *run) planKeyspaces(ctx context.Context) ([]keyspacePlan, error) {
	var plans []keyspacePlan
	for _, k := range r.contents.keyspaces {
		if k.Check() == nil {
			plans = append(plans, keyspacePlan{
				name: Scope{Keyspace: k.Name, As: r.o.As}.Destination().Keyspace, source: k.Name,
				next: r.contents.configs[string(kv.KeyspaceHead(k.Name))], leases: k.Leases,
			})
		}
	}
	if r.o.Everything() {
		names, err := r.extraKeyspaces(ctx)
		if err != nil {
			return nil, err
		}
		for _, name := range names {
			plans = append(plans, keyspacePlan{name: name, next: &keyspaceConfig{}, remove: true})
		}
	}
	return inParallel(ctx, plans, r.cluster.withCurrent)
}

// keyspacePlan is a keyspace as it is, and as the restore leaves it.
type keyspacePlan struct {
	name, source          string
	current, next         *keyspaceConfig
	currentLeases, leases int64
	remove                bool
}

func (c *cluster) withCurrent(ctx context.Context, p keyspacePlan) (_ keyspacePlan, err error) {
	if p.current, p.currentLeases, err = c.readConfig(ctx, kv.KeyspaceHead(p.name)); err != nil {
		return p, fmt.Errorf("read the settings and users of keyspace %s: %w", p.name, err)
	}
	return p, nil
}

func (r *run) describePlan(p keyspacePlan) {
	name, current, next := p.name, p.current, p.next
	if p.remove && next.auth.Enabled {
		r.result.changef("keyspace %s: delete all its keys, and keep its users and settings", name)
		return
	} else if p.remove {
		r.result.changef("keyspace %s: remove it with all its keys", name)
	}
	for _, line := range describeKeyspace(current, next) {
		r.result.changef("keyspace %s: %s", name, line)
	}
	if p.currentLeases > 0 {
		r.result.changef("keyspace %s: replace its %s with the backup's %d", name, humanize.Plural(p.currentLeases, "lease"), p.leases)
	}
	if current.head.Revision > 1 {
		r.result.changef("keyspace %s: raise the revision and compact the history, which ends all watches", name)
	}
}

func (c *cluster) auth(ctx context.Context, head []byte) (*rbac.State, error) {
	return retry(ctx, c, func(ctx context.Context) (*rbac.State, error) {
		return keyspaces.Auth(ctx, c.Client, head)
	})
}

// readConfig reads the configuration of a keyspace, and counts its leases. It does not create it.
func (c *cluster) readConfig(
	ctx context.Context, head []byte,
) (config *keyspaceConfig, leases int64, err error) {
	config = &keyspaceConfig{}
	row, err := c.first(ctx, prefixSpan(head...))
	if err != nil || !bytes.Equal(row.Key, head) {
		return config, 0, err
	}
	if config.head, err = model.DecodeHead(row.Value); err != nil {
		return nil, 0, err
	}
	auth, err := c.auth(ctx, head)
	if err != nil {
		return nil, 0, err
	}
	config.auth = *auth
	_, end := model.ContentSpan()
	err = rows.Each(bulk.Export(ctx, c.Raw(), bulk.ExportOptions{
		Start: model.LeaseRow(head, 0), End: slices.Concat(head, end), KeysOnly: true,
		Timeout: c.Timeout,
	}), func(rows.Row) error {
		leases++
		return nil
	})
	return config, leases, err
}
