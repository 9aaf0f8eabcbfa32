package observe

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const (
	// A keyspace that has not told its quota within keyspaceTimeout is listed without it.
	keyspaceTimeout  = 2 * time.Second
	keyspacesAtATime = 64
	// minHold is the GC window of a full prefix. A shorter hold keeps nothing.
	minHold = time.Minute
)

// The states of an Account.
const (
	StateFull       = "full"
	StateInsideFull = "inside a full prefix"
	StateNearlyFull = "nearly full"
	StateMeasuring  = "measuring" // the figures are lower bounds
)

// Usage lists the prefixes that have a quota or a placement rule, and then the etcd keyspaces.
type Usage struct {
	Accounts []Account `json:"usage"`
}

// Account is the size and the load of a prefix or a keyspace. Its Key is the prefix.
type Account struct {
	Key
	Rule   string  `json:"rule,omitempty"`
	Size   int64   `json:"size_bytes"` // of one replica, with history
	Live   int64   `json:"live_bytes"` // an estimate
	Quota  int64   `json:"quota_bytes,omitempty"`
	Reads  float64 `json:"reads_per_second"`
	Writes float64 `json:"writes_per_second"`
	CPU    float64 `json:"cpu_cores"` // of its leaders
	State  string  `json:"state,omitempty"`
	// Held says what keeps a prefix's history from garbage collection, if anything does.
	Held string `json:"history_held_by,omitempty"`
	// ShortHistory is set while the prefix keeps old versions for only a minute, to stay within a
	// quota.
	ShortHistory bool `json:"short_history,omitempty"`
}

// FetchUsage reports usage from the ranges' statistics. Users who are not administrators see the
// prefixes that they can read.
func FetchUsage(ctx context.Context, c *client.Client) (*Usage, error) {
	reply, err := ops.FetchUsage(ctx, c)
	if err != nil {
		return nil, err
	}
	all := &Usage{Accounts: []Account{}}
	for _, u := range reply.GetPrefixes() {
		all.Accounts = append(all.Accounts, prefixAccount(u))
	}
	if reply.GetRedacted() { // only administrators may list the keyspaces
		return all, nil
	}
	listed, err := keyspaces.List(ctx, c)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, ops.Extend(c, keyspaceTimeout))
	defer cancel()
	accounts := make([]*Account, len(listed))
	var group errgroup.Group
	group.SetLimit(ops.Widen(c, keyspacesAtATime))
	for i, k := range listed {
		group.Go(func() error {
			accounts[i] = keyspaceAccount(ctx, c, k)
			return nil
		})
	}
	_ = group.Wait() // no function fails
	for _, a := range slices.DeleteFunc(accounts, func(a *Account) bool { return a == nil }) {
		all.Accounts = append(all.Accounts, *a)
	}
	return all, nil
}

// FetchQuotas is like FetchUsage, for only the prefixes that have a quota, with or without a limit.
func FetchQuotas(ctx context.Context, c *client.Client) ([]Account, error) {
	reply, err := ops.FetchUsage(ctx, c)
	quotas := []Account{}
	for _, u := range reply.GetPrefixes() {
		if u.QuotaBytes != nil {
			quotas = append(quotas, prefixAccount(u))
		}
	}
	return quotas, err
}

func prefixAccount(u *adminpb.PrefixUsage) Account {
	a := Account{
		Key: newKey("", u.GetPrefix(), false), Rule: u.GetRule(), Quota: u.GetQuotaBytes(),
		Size: u.GetSizeBytes(), Live: u.GetLiveBytes(),
		Reads: float64(u.GetReadsPerSecond()), Writes: float64(u.GetWritesPerSecond()),
		CPU: round(seconds(uint64(max(u.GetCpuMicrosPerSecond(), 0)))),
	}
	a.setState(meta.IsFull(a.Size, a.Quota), u.GetMeasured())
	a.ShortHistory = u.GetShortHistory()
	if u.GetInFullPrefix() && a.State != StateFull {
		a.State = StateInsideFull
	}
	who, millis := "a backup", u.GetBackupHoldMillis()
	if u.GetScanHoldMillis() > millis {
		who, millis = "a scan", u.GetScanHoldMillis()
	}
	if millis > minHold.Milliseconds() {
		a.Held = fmt.Sprintf("%s holds the last %s of old versions", who, humanize.Seconds(float64(millis)/1000))
	}
	return a
}

// keyspaceAccount returns nil for a keyspace that has been deleted.
func keyspaceAccount(ctx context.Context, c *client.Client, k keyspaces.Keyspace) *Account {
	ask := func(query []byte) *kv.Request {
		return &kv.Request{
			Verb: kv.VerbAsk, Key: kv.KeyspaceHead(k.Name), Value: query, Limit: kv.ShortQuery,
		}
	}
	status, settings := &pb.StatusResponse{}, &metapb.KeyspaceSettings{}
	_, err := keyspaces.Call(ctx, c, ask(keyspace.SettingsQuery()), settings)
	if settings.GetRemoved() || errors.Is(err, client.ErrNotFound) {
		return nil
	}
	if err == nil {
		_, err = keyspaces.Call(ctx, c, ask(keyspace.Encode(&pb.StatusRequest{})), status)
	}
	stats := k.Info.GetStats()
	a := &Account{
		Key:  Key{Keyspace: k.Name, Label: "etcd " + Escape(k.Name)},
		Size: stats.GetKeyBytes() + stats.GetValueBytes(), Quota: status.GetDbSizeQuota(),
		Reads: round(k.Info.GetReadsPerSecond()), Writes: round(k.Info.GetWritesPerSecond()),
		CPU: round(seconds(k.Info.GetCpuMicrosPerSecond())),
	}
	if err == nil {
		a.Size = status.GetDbSize()
	}
	a.Live = min(max(stats.GetLiveBytes(), 0), a.Size)
	a.setState(len(status.GetErrors()) > 0, err == nil)
	return a
}

func (a *Account) setState(full, measured bool) {
	switch {
	case full:
		a.State = StateFull
	case !measured:
		a.State = StateMeasuring
	case meta.IsNearlyFull(a.Size, a.Quota):
		a.State = StateNearlyFull
	}
}
