package complete

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/endpoints"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

const (
	// stepTimeout limits the connection and the query, each. The user is waiting at a prompt.
	stepTimeout = 600 * time.Millisecond
	// maxCompletionBytes limits how much one completion adds to a key.
	maxCompletionBytes = 256
	// maxRangesSearched is less than the placement driver lists in one reply.
	maxRangesSearched = 10_000
	// keySeparators end a segment of a key.
	keySeparators = "/:"
)

// query looks up candidates in the cluster. It may also return some that do not match the prefix.
type query func(ctx context.Context, c *client.Client, prefix string) []Candidate

func queryFor(r Request, kind string) query {
	nativeText := flagText(r.Cmd, "hex") != "true" && flagText(r.Cmd, "keyspace") == ""
	switch kind {
	case "KEY", "PREFIX":
		if nativeText {
			return keys
		}
	case "RANGE|KEY":
		return func(ctx context.Context, c *client.Client, prefix string) []Candidate {
			return append(ranges(ctx, c, prefix), keys(ctx, c, prefix)...)
		}
	case "LOCK":
		return locks
	case "NODE":
		return without(nodes, r.Args)
	case "ZONES":
		return zones
	case "RANGE":
		return without(ranges, r.Args)
	case "KEYSPACE":
		return keyspaceNames
	case "SESSION":
		return without(sessions, r.Args)
	case "USER":
		return principals(true, false)
	case "PRINCIPAL":
		return principals(true, true)
	case "PERMISSIONS":
		return principals(false, true)
	}
	return nil
}

func runQuery(ctx context.Context, a *cli.App, q query, r Request) []Candidate {
	timeout := stepTimeout
	if f := r.Cmd.Flag("timeout"); f != nil && f.Changed { // for a slow cluster
		timeout, _ = time.ParseDuration(f.Value.String()) // the flag has parsed it
	}
	if !a.InSession() { // a shell completes faster over its own connection
		ctx = ops.AsObserver(ctx)
	}
	c, release, err := a.AcquireWithin(ctx, timeout)
	if err != nil {
		return nil
	}
	defer release() //nolint:errcheck // only reads were issued
	ctx, cancel := context.WithTimeout(ctx, ops.Extend(c, timeout))
	defer cancel()
	return q(ctx, c, r.Prefix)
}

// without omits the values that are already on the command line.
func without(q query, args []string) query {
	return func(ctx context.Context, c *client.Client, prefix string) []Candidate {
		return slices.DeleteFunc(q(ctx, c, prefix), func(c Candidate) bool {
			return slices.Contains(args, c.Value)
		})
	}
}

// keys lists the keys with a prefix. If there are too many, it lists their next segments, like
// directories.
func keys(ctx context.Context, c *client.Client, prefix string) []Candidate {
	return keysWith(ctx, c, prefix, client.KeysOnly())
}

func keysWith(
	ctx context.Context, c *client.Client, prefix string, with client.ScanOption,
) (all []Candidate) {
	start, end := []byte(prefix), client.PrefixEnd([]byte(prefix))
	page, err := scanKeys(ctx, c, start, end, maxCandidates, with)
	if errors.Is(err, client.ErrDenied) {
		return grantedPrefixes(ctx, c)
	}
	if len(page) < maxCandidates {
		for _, key := range page {
			all = append(all, shorten(key, len(prefix), ""))
		}
		return all
	}
	// The last key keeps the common prefix of the list correct if the limits cut it short.
	last, _ := scanKeys(ctx, c, start, end, 1, with, client.Reverse())
	segments, _ := scanKeys(ctx, c, start, end, maxCandidates, with,
		ops.WithSeparators(start, keySeparators))
	for _, key := range slices.Concat(page, segments, last) { // Values drops the duplicates
		all = append(all, shorten(key, len(prefix), keySeparators))
	}
	return all
}

func scanKeys(
	ctx context.Context, c *client.Client, start, end []byte, limit int, opts ...client.ScanOption,
) (found [][]byte, err error) {
	opts = append(opts, client.KeysOnly(), client.WithLimit(limit))
	for row, err := range c.Scan(ctx, start, end, opts...) {
		if err != nil {
			return found, err
		}
		found = append(found, row.Key)
	}
	return found, nil
}

// shorten cuts a key after the first separator that follows the typed bytes, or at the size limit.
func shorten(key []byte, typed int, separators string) Candidate {
	n := min(len(key), typed+maxCompletionBytes)
	if i := bytes.IndexAny(key[typed:n], separators); i >= 0 {
		return Candidate{Value: string(key[:typed+i+1]), Partial: true}
	}
	return Candidate{Value: string(key[:n]), Partial: n < len(key)}
}

// grantedPrefixes lists the prefixes that a restricted user may read.
func grantedPrefixes(ctx context.Context, c *client.Client) (all []Candidate) {
	reply, _ := ops.Call(ctx, c, adminpb.AccessClient.ShowAccess, &adminpb.ShowAccessRequest{})
	for _, e := range reply.GetList().GetEntries() {
		for _, g := range e.GetGrants() {
			if len(g.GetPrefix()) > 0 {
				all = append(all, Candidate{Value: string(g.GetPrefix()), Partial: true})
			}
		}
	}
	return all
}

// locks lists the names of locks among the keys; see recipes.Mutex.
func locks(ctx context.Context, c *client.Client, prefix string) (all []Candidate) {
	for _, k := range keysWith(ctx, c, prefix, ops.WithLockKeys()) {
		if name, ok := strings.CutSuffix(k.Value, "/line"); ok {
			all = append(all, Candidate{Value: name})
		} else if k.Partial {
			all = append(all, k)
		}
	}
	return all
}

func nodeStatuses(ctx context.Context, c *client.Client) []*adminpb.NodeStatus {
	reply, _ := ops.Call(ctx, c, adminpb.AdminClient.Status, &adminpb.StatusRequest{})
	return reply.GetNodes()
}

func nodes(ctx context.Context, c *client.Client, _ string) (all []Candidate) {
	for _, n := range nodeStatuses(ctx, c) {
		d := n.GetNode()
		all = append(all, Candidate{
			Value: fmt.Sprintf("n%d", d.GetNodeId()), Description: d.GetAddress(),
		})
	}
	return all
}

func zones(ctx context.Context, c *client.Client, _ string) (all []Candidate) {
	for _, n := range nodeStatuses(ctx, c) {
		for _, label := range n.GetNode().GetLocality() {
			if zone, ok := strings.CutPrefix(label, "zone="); ok {
				all = append(all, Candidate{Value: zone})
			}
		}
	}
	return all
}

// ranges lists the IDs of the first ranges in key order.
func ranges(ctx context.Context, c *client.Client, prefix string) (all []Candidate) {
	if prefix != "" && strings.TrimRight(prefix, "0123456789") != "r" {
		return nil
	}
	searched := 0
	for r := range (ops.Conn{Client: c}).KnownRanges(ctx, &adminpb.ListRangesRequest{}) {
		d := r.GetDescriptor_()
		if id := fmt.Sprintf("r%d", d.GetRangeId()); strings.HasPrefix(id, prefix) {
			all = append(all, Candidate{Value: id, Description: "from " + humanize.Key(d.GetStart())})
		}
		if searched++; searched > maxRangesSearched {
			// This keeps a shell from extending the word as if the list were complete.
			return append(all, Candidate{Value: cmp.Or(prefix, "r"), Partial: true})
		}
	}
	return all
}

func keyspaceNames(ctx context.Context, c *client.Client, _ string) (all []Candidate) {
	listed, _ := keyspaces.List(ctx, c)
	for _, k := range listed {
		all = append(all, Candidate{Value: k.Name})
	}
	return all
}

func sessions(ctx context.Context, c *client.Client, prefix string) (all []Candidate) {
	for s, err := range c.Sessions(ctx) {
		if err == nil && strings.HasPrefix(s.ID.String(), prefix) {
			all = append(all, Candidate{Value: s.ID.String(), Description: s.Name})
		}
	}
	return all
}

func principals(users, roles bool) query {
	return func(ctx context.Context, c *client.Client, _ string) (all []Candidate) {
		reply, _ := ops.Call(ctx, c, adminpb.AccessClient.ShowAccess,
			&adminpb.ShowAccessRequest{})
		for _, e := range reply.GetList().GetEntries() {
			role := strings.HasPrefix(e.GetName(), access.RolePrefix)
			if role && roles || !role && users {
				all = append(all, Candidate{Value: e.GetName()})
			}
		}
		return all
	}
}

// certificateUsers lists the users who have a certificate in the selected directory.
func certificateUsers(cmd *cobra.Command) (users []string) {
	flags := endpoints.Flags{Context: flagText(cmd, "context"), Certs: flagText(cmd, "certs")}
	t, _ := endpoints.Resolve(flags)
	files, _ := os.ReadDir(t.Certs)
	for _, f := range files {
		name, isClient := strings.CutPrefix(f.Name(), "client.")
		if name, isCert := strings.CutSuffix(name, ".crt"); isClient && isCert {
			users = append(users, name)
		}
	}
	return users
}
