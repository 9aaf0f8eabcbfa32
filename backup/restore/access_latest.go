package restore

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/history"
	model "github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/etcd/rbac"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Data returns to the chosen moment, but who may use it does not, because that would undo every
// later revocation. Without Options.RollBackAccess, the users are the first of these that applies:
//
//   - The destination's own. That holds for the backup's cluster, for a keyspace whose
//     authentication is on, and for a cluster that has changed its copy of the backup's users.
//   - Those of the backup's latest state.
//   - For a keyspace that has lost all its users since, as by its removal, the last that it had
//     while its authentication was on.

// chooseAccess replaces the users in the contents and in the plans.
func (r *run) chooseAccess(ctx context.Context, b *format.Backup, plans []keyspacePlan) error {
	if r.standby != nil || r.o.RollBackAccess {
		return nil
	}
	c, wanted := r.contents, map[string]*keyspaceConfig{}
	for _, p := range plans {
		live := p.current
		hasSource := r.sameCluster || r.hasCopiedUsers(b)
		if hasSource && r.o.As != "" && !live.auth.Enabled {
			var err error
			if live, _, err = r.cluster.readConfig(ctx, kv.KeyspaceHead(r.o.Keyspace)); err != nil {
				return fmt.Errorf("read the users of keyspace %s: %w; --roll-back-access takes those of the restored moment", r.o.Keyspace, err)
			}
		}
		switch {
		case live.auth.Enabled, r.sameCluster && !p.remove && !live.lostUsers(p.next):
			p.next.auth = live.auth
		case !p.remove:
			wanted[string(kv.KeyspaceHead(p.source))] = p.next
		}
	}
	list := r.o.Everything() && !r.o.SkipAccess && !r.sameCluster
	if err := c.readLatestAccess(ctx, b, list, wanted, &r.result); err != nil {
		return err
	}
	if r.keepsUsers = r.sameCluster; !list || !r.hasCopiedUsers(b) {
		return nil
	}
	own, err := r.cluster.first(ctx, format.KeySpan([]byte(meta.AccessKey)))
	if r.keepsUsers = own.Timestamp > c.accessVersion; r.keepsUsers {
		r.result.changef("keep the cluster's users, which were written after the backup's")
	}
	return err
}

// hasCopiedUsers reports whether the cluster's users descend from those of a backup's cluster.
func (r *run) hasCopiedUsers(b *format.Backup) bool {
	m := r.cluster.mode.Record()
	return m.GetUsersFrom() == uint64(b.Cluster()) ||
		m.GetPromoted().GetBackup() == b.ID() && !m.GetPromoted().GetSkipAccess()
}

// lostUsers reports whether a keyspace has no users, although it may have had some since an
// earlier state.
func (k *keyspaceConfig) lostUsers(earlier *keyspaceConfig) bool {
	return k.auth.Empty() && (earlier.auth.Enabled || k.head.Revision == 0 || k.head.Removed)
}

// readLatestAccess takes the access list, if list is set, and the users of some keyspaces from the
// end of the backup. wanted has the keyspaces' entries in c.configs, by their heads.
func (c *contents) readLatestAccess(
	ctx context.Context, b *format.Backup, list bool, wanted map[string]*keyspaceConfig,
	result *Result,
) error {
	c.replacesAuth = true
	if c.At >= c.Checkpoint || !list && len(wanted) == 0 {
		return nil
	}
	c.o.report(Progress{Step: "reading the latest users"})
	protected := list && c.access != nil
	for _, config := range wanted {
		protected = protected || config.auth.Enabled
	}
	latest, err := c.readUsers(ctx, b, list, slices.Sorted(maps.Keys(wanted)))
	if err != nil {
		return fmt.Errorf("read the latest users: %w; --roll-back-access takes those of the restored moment, including any that were revoked since", err)
	}
	if latest.access != nil {
		c.access, c.accessVersion, protected = latest.access, latest.accessVersion, true
	}
	lost := map[string]*keyspaceConfig{}
	for head, config := range wanted {
		if now := latest.configs[head]; now.lostUsers(config) {
			lost[head] = config
		} else {
			config.auth, protected = now.auth, protected || now.auth.Enabled
		}
	}
	switch {
	case !latest.damaged || !protected:
	case c.o.Salvage:
		result.warnf("the backup is damaged after that moment, so it may lack later revocations: check the users and tokens")
	default:
		return fmt.Errorf("%w after that moment, so it may lack later revocations of users and tokens: get the objects that flotilla backup verify lists back from a copy, or add --roll-back-access to take the users of that moment", format.ErrDamaged)
	}
	if err := c.findLastUsers(ctx, b, lost); err != nil {
		return fmt.Errorf("find the last users of a removed keyspace: %w; --roll-back-access takes those of the restored moment, including any that were revoked since", err)
	}
	return nil
}

// users is who may use the data at one moment.
type users struct {
	access        *metapb.AccessList // nil if access control was off
	accessVersion hlc.Timestamp
	configs       map[string]*keyspaceConfig // by the keyspace's head
	damaged       bool                       // some changes may be missing
}

// readUsers reads what is intact of the users in the backup's latest state.
func (c *contents) readUsers(
	ctx context.Context, b *format.Backup, list bool, heads []string,
) (u users, err error) {
	var spans []format.Span
	if list {
		spans = append(spans, format.KeySpan([]byte(meta.AccessKey)))
	}
	u.configs = map[string]*keyspaceConfig{}
	for _, head := range heads {
		u.configs[head] = &keyspaceConfig{}
		spans = append(spans, format.Span{Start: []byte(head), End: authSpan(head).End})
	}
	snapshot, err := locate(ctx, b, c.o, history.Latest)
	if err != nil {
		return u, err
	}
	state, err := snapshot.Open(ctx, history.Options{
		Spans: spans, TempDir: c.o.TempDir, AllowMissing: true, Salvage: true,
	})
	if err != nil {
		return u, err
	}
	u.damaged = len(state.Losses) > 0
	add := func(row rows.Row) (err error) {
		head, relative, ok := kv.CutKeyspaceKey(row.Key)
		switch config := u.configs[string(head)]; {
		case !ok:
			u.access, u.accessVersion = &metapb.AccessList{}, row.Timestamp
			return proto.Unmarshal(row.Value, u.access)
		case len(relative) == 0:
			config.head, err = model.DecodeHead(row.Value)
			return err
		default:
			return model.DecodeAuthContent(&config.auth, relative, row.Value)
		}
	}
	return u, errors.Join(rows.Each(state.Opened(ctx), add), state.Close())
}

func authSpan(head string) format.Span {
	start, end := model.AuthSpan([]byte(head))
	return format.Span{Start: start, End: end}
}

// findLastUsers gives keyspaces the last users that they had in the restored timeline, unless their
// authentication was off by then. It fails if some of those may have been revoked later.
func (c *contents) findLastUsers(
	ctx context.Context, b *format.Backup, lost map[string]*keyspaceConfig,
) error {
	if len(lost) == 0 {
		return nil
	}
	o, versions := history.Options{TempDir: c.o.TempDir}, map[string][]rows.Row{}
	for head, config := range lost {
		o.Spans, versions[head] = append(o.Spans, authSpan(head)), authRows(head, &config.auth)
	}
	b = b.WithTimeline(c.Timeline)
	end, err := locate(ctx, b, c.o, history.Latest)
	if err == nil && end.At < c.Checkpoint {
		var last users
		last, err = c.readUsers(ctx, b, false, slices.Sorted(maps.Keys(lost)))
		for _, config := range last.configs {
			if err == nil && config.auth.Enabled {
				err = errors.New("it lost them after a gap in the backup")
			}
		}
	}
	if err != nil || end.At <= c.At {
		return err
	}
	changes, err := end.Changes(ctx, c.At, o)
	if err == nil {
		err = rows.Each(changes, func(row rows.Row) error {
			head, _, _ := kv.CutKeyspaceKey(row.Key)
			versions[string(head)] = append(versions[string(head)], row.Clone())
			return nil
		})
	}
	for head, config := range lost {
		if err == nil {
			config.auth, err = lastUsers(versions[head])
		}
	}
	return err
}

// lastUsers returns the last state with any user in the versions of a keyspace's rows, or an empty
// one if that has its authentication off.
func lastUsers(versions []rows.Row) (rbac.State, error) {
	slices.SortFunc(versions, rows.Compare)
	for len(versions) > 0 {
		var s rbac.State
		var last hlc.Timestamp
		for i, row := range versions {
			last = max(last, row.Timestamp)
			if row.Deleted || i > 0 && bytes.Equal(row.Key, versions[i-1].Key) {
				continue
			}
			_, relative, _ := kv.CutKeyspaceKey(row.Key)
			if err := model.DecodeAuthContent(&s, relative, row.Value); err != nil {
				return s, err
			}
		}
		if s.Enabled {
			return s, nil
		} else if !s.Empty() {
			break
		}
		versions = slices.DeleteFunc(versions, func(r rows.Row) bool { return r.Timestamp == last })
	}
	return rbac.State{}, nil
}

func authRows(head string, s *rbac.State) (list []rows.Row) {
	for _, r := range model.AuthContent(s) {
		list = append(list, rows.Row{Key: slices.Concat([]byte(head), r.Key), Value: r.Value})
	}
	return list
}

// replacedAuth gives each keyspace in a stream the users of its configuration.
type replacedAuth struct {
	rows.Iterator
	configs map[string]*keyspaceConfig
	skipped format.Span
	pending []rows.Row
}

// Next implements rows.Iterator.
func (a *replacedAuth) Next() (rows.Row, error) {
	if len(a.pending) > 0 {
		row := a.pending[0]
		a.pending = a.pending[1:]
		return row, nil
	}
	row, err := a.Iterator.Next()
	for err == nil && a.skipped.Contains(row.Key) {
		row, err = a.Iterator.Next()
	}
	if config := a.configs[string(row.Key)]; config != nil && err == nil {
		a.skipped, a.pending = authSpan(string(row.Key)), authRows(string(row.Key), &config.auth)
	}
	return row, err
}
