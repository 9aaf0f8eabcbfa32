package etcdcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// checkLoading reports whether a keyspace has an unfinished load, which an import or a migration
// replaces. It fails if that may be a restore or a recovery: the keyspace then has live data, and a
// resumed recovery would take the replacement for its own work.
func checkLoading(ctx context.Context, a *cli.App, c *client.Client, name string) (bool, error) {
	// A restore or a recovery keeps the cluster offline, and its record says how to finish it.
	s, refused := keyspaces.Stat(ctx, c, name)
	if !s.Loading && !errors.Is(refused, client.ErrReadOnly) {
		return false, refused
	}
	ctx, cancel := context.WithTimeout(ctx, a.Timeout)
	defer cancel()
	status, err := ops.Call(ctx, c, adminpb.AdminClient.Status, &adminpb.StatusRequest{})
	for _, restore := range status.GetRestores() {
		r := restore.GetRecord()
		if strings.HasPrefix(r.GetHeader().GetName(), meta.ImportMarker) {
			continue // kv import writes to no keyspace
		}
		return true, &client.Error{
			Verb: "load keyspace " + name, Kind: client.ErrConflict,
			Detail: fmt.Sprintf("it may be waiting for the unfinished restore of %s; first %s", r.GetDescription(), r.GetAdvice()),
		}
	}
	if errors.Is(err, client.ErrDenied) { // the keyspace's owner must be able to repeat an import
		err = nil
	}
	return s.Loading, cmp.Or(refused, err)
}
