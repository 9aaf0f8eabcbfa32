package restore

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const (
	// minTokenLife is how long a token must remain valid to be restored. The driver rejects all
	// changes if one of them adds an expired token.
	minTokenLife = time.Minute
	// accessSpread is how long nodes take to receive a changed access list. It arrives in the reply
	// to a report, and each node reports at least once a second.
	accessSpread = 2 * time.Second
)

// accessPlan is the changes that turn a cluster's access list into a backup's.
type accessPlan struct {
	// caller stays an administrator, and keeps their tokens, one of which may be in use.
	caller string
	// service, the user of a standby's service, is not removed.
	service string
	now     time.Time

	changes                       []*adminpb.AccessChange
	users, roles, tokens, removed int64
	next                          *metapb.AccessList // the outcome; set by check
}

// planAccess compares the cluster's access list with the backup's, and checks that the driver would
// accept the result.
func (r *run) planAccess(ctx context.Context) error {
	if !r.o.Everything() || r.o.SkipAccess || r.keepsUsers {
		return nil
	}
	shown, err := callAdmin(ctx, r.cluster, adminpb.AccessClient.ShowAccess,
		&adminpb.ShowAccessRequest{})
	switch {
	case err != nil:
		return err
	case r.contents.access.GetVersion() == 0:
		if r.o.Replace && shown.GetList().GetVersion() != 0 {
			r.result.warnf("the backup has no users, and access control cannot be turned off: the cluster keeps its own")
		}
		return nil
	case shown.GetCaller() == "":
		return invalidf("the backup has users and permissions, which a cluster without certificates cannot enforce: restore into a cluster with TLS and pass --certs, or add --skip-access to open the data to everyone")
	}
	p := &accessPlan{caller: shown.GetCaller(), now: time.Now()} // tokens follow system clocks
	if p.caller == certs.NodeName {                              // nodes need no permissions
		p.caller = ""
	}
	p.service = r.cluster.serviceUser()
	// A new cluster's first administrator must not come back if the backup has removed that user.
	p.compare(shown.GetList(), r.contents.access, r.o.Replace || access.IsFirst(shown.GetList()))
	if err := p.check(shown.GetList()); err != nil {
		return fmt.Errorf("cannot restore the backup's users: %w; --skip-access restores everything else", err)
	}
	r.access = p
	r.result.Changes = append(r.result.Changes, describeAccess(shown.GetList(), p.next)...)
	r.result.Users, r.result.Roles = p.users, p.roles
	r.result.Tokens, r.result.UsersRemoved = p.tokens, p.removed
	return nil
}

// compare fills in the changes. The driver applies them in order and atomically, so each entry is
// emptied and then filled again. Removing it instead would take a role away from other users.
func (p *accessPlan) compare(current, saved *metapb.AccessList, replace bool) {
	wanted := map[string]bool{}
	for _, e := range saved.GetEntries() {
		wanted[e.GetName()] = true
	}
	var extra []string
	var own []*metapb.AccessToken
	for _, e := range current.GetEntries() {
		isCaller := e.GetName() == p.caller
		if isCaller {
			own = e.GetTokens()
		}
		switch {
		case wanted[e.GetName()] || isCaller && replace:
			p.empty(e)
		case replace && e.GetName() != p.service:
			extra = append(extra, e.GetName())
		}
	}
	for _, name := range extra {
		p.add(name, &adminpb.AccessChange{What: &adminpb.AccessChange_Remove{Remove: true}})
		p.removed++
	}
	for _, e := range saved.GetEntries() {
		p.grant(e)
	}
	// A role must exist before a user can have it.
	for _, e := range saved.GetEntries() {
		p.giveRolesAndTokens(e, own)
	}
	if p.caller != "" {
		all := &metapb.AccessGrant{Rights: uint32(access.Admin)}
		p.add(p.caller, &adminpb.AccessChange{What: &adminpb.AccessChange_Grant{Grant: all}})
	}
}

func hasUser(l *metapb.AccessList, name string) bool {
	return slices.ContainsFunc(l.GetEntries(),
		func(e *metapb.AccessEntry) bool { return e.GetName() == name })
}

func (p *accessPlan) add(name string, c *adminpb.AccessChange) {
	c.Name = name
	p.changes = append(p.changes, c)
}

func (p *accessPlan) empty(e *metapb.AccessEntry) {
	name := e.GetName()
	for _, g := range e.GetGrants() {
		p.add(name, &adminpb.AccessChange{What: &adminpb.AccessChange_Revoke{Revoke: g}})
	}
	for _, g := range e.GetKeyspaces() {
		what := &adminpb.AccessChange_RevokeKeyspace{RevokeKeyspace: g}
		p.add(name, &adminpb.AccessChange{What: what})
	}
	for _, role := range e.GetRoles() {
		p.add(name, &adminpb.AccessChange{What: &adminpb.AccessChange_TakeRole{TakeRole: role}})
	}
	if len(e.GetTokens()) > 0 && name != p.caller {
		p.add(name, &adminpb.AccessChange{What: &adminpb.AccessChange_DropTokens{DropTokens: true}})
	}
}

func (p *accessPlan) grant(e *metapb.AccessEntry) {
	name := e.GetName()
	if strings.HasPrefix(name, access.RolePrefix) {
		p.roles++
	} else {
		p.users++
	}
	for _, g := range e.GetGrants() {
		p.add(name, &adminpb.AccessChange{What: &adminpb.AccessChange_Grant{Grant: g}})
	}
	for _, g := range e.GetKeyspaces() {
		what := &adminpb.AccessChange_GrantKeyspace{GrantKeyspace: g}
		p.add(name, &adminpb.AccessChange{What: what})
	}
	if len(e.GetGrants()) == 0 && len(e.GetKeyspaces()) == 0 {
		// No change creates an entry without permissions, but a revocation leaves one.
		g := &metapb.AccessGrant{Rights: uint32(access.Read)}
		p.add(name, &adminpb.AccessChange{What: &adminpb.AccessChange_Grant{Grant: g}})
		p.add(name, &adminpb.AccessChange{What: &adminpb.AccessChange_Revoke{Revoke: g}})
	}
}

// giveRolesAndTokens completes an entry. own lists the caller's current tokens. The cluster hides
// their hashes, so they are recognized by the millisecond in which they expire.
func (p *accessPlan) giveRolesAndTokens(e *metapb.AccessEntry, own []*metapb.AccessToken) {
	name := e.GetName()
	for _, role := range e.GetRoles() {
		p.add(name, &adminpb.AccessChange{What: &adminpb.AccessChange_GiveRole{GiveRole: role}})
	}
	for _, t := range e.GetTokens() {
		if t.GetExpiresMillis() <= p.now.Add(minTokenLife).UnixMilli() {
			continue
		}
		p.tokens++
		same := func(o *metapb.AccessToken) bool { return o.ExpiresMillis == t.ExpiresMillis }
		if name != p.caller || !slices.ContainsFunc(own, same) {
			p.add(name, &adminpb.AccessChange{What: &adminpb.AccessChange_AddToken{AddToken: t}})
		}
	}
}

// check applies the changes to a copy of the cluster's list, as the driver will.
func (p *accessPlan) check(redacted *metapb.AccessList) (err error) {
	l := proto.CloneOf(redacted)
	for _, e := range l.GetEntries() {
		for _, t := range e.GetTokens() {
			t.Hash = make([]byte, len(access.Hash{}))
		}
	}
	p.next, err = access.Change(l, p.caller, p.changes, p.now.UnixMilli())
	return err
}

// apply changes the access list, and waits until all nodes enforce it.
func (p *accessPlan) apply(ctx context.Context, c *cluster) error {
	_, err := ops.Call(ctx, c, adminpb.AccessClient.ChangeAccess,
		&adminpb.ChangeAccessRequest{Changes: p.changes})
	if err != nil {
		return fmt.Errorf("restore the users: %w", err)
	}
	return ctxtime.Sleep(ctx, accessSpread)
}
