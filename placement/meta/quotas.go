package meta

import (
	"bytes"
	"fmt"
	"maps"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// The limits of quotas.
const (
	MaxQuotas           = 1000
	MaxQuotaPrefixBytes = 1024
	// MinQuotaBytes is well above the smallest change that a range reports.
	MinQuotaBytes = 1 << 20
)

// CheckQuota returns an error unless a quota is valid.
func CheckQuota(q *metapb.Quota) error {
	switch n, limit := len(q.GetPrefix()), q.GetLimitBytes(); {
	case n == 0:
		return fmt.Errorf("a quota needs a prefix that is not empty, such as ads/")
	case n > MaxQuotaPrefixBytes:
		return fmt.Errorf("the prefix has %d bytes, the limit is %d", n, MaxQuotaPrefixBytes)
	case limit != 0 && limit < MinQuotaBytes:
		return fmt.Errorf("a quota of %s is too small to enforce: the minimum is %s", humanize.Bytes(limit), humanize.Bytes(MinQuotaBytes))
	}
	return nil
}

// ChangeQuotas returns the quotas after a request, sorted by prefix.
func ChangeQuotas(old []*metapb.Quota, r *adminpb.SetQuotasRequest) ([]*metapb.Quota, error) {
	if r.GetReplace() {
		old = nil
	}
	byPrefix := map[string]*metapb.Quota{}
	for _, q := range slices.Concat(old, r.GetSet()) {
		if err := CheckQuota(q); err != nil {
			return nil, err
		}
		byPrefix[string(q.GetPrefix())] = q
	}
	for _, prefix := range r.GetRemove() {
		delete(byPrefix, string(prefix))
	}
	if len(byPrefix) > MaxQuotas {
		return nil, fmt.Errorf("a cluster can have at most %d quotas: remove one, or set one on a common prefix", MaxQuotas)
	}
	return slices.SortedFunc(maps.Values(byPrefix), func(a, b *metapb.Quota) int {
		return bytes.Compare(a.GetPrefix(), b.GetPrefix())
	}), nil
}

// QuotasOf returns the quotas in a list of usage.
func QuotasOf(usage []*adminpb.PrefixUsage) (quotas []*metapb.Quota) {
	for _, u := range usage {
		if u.QuotaBytes != nil {
			quotas = append(quotas, &metapb.Quota{Prefix: u.Prefix, LimitBytes: *u.QuotaBytes})
		}
	}
	return quotas
}

// IsFull reports whether a size has reached a quota. A quota of 0 is no limit.
func IsFull(size, quota int64) bool { return quota > 0 && size >= quota }

// IsNearlyFull reports whether a size has reached 80% of a quota.
func IsNearlyFull(size, quota int64) bool { return IsFull(size, quota-quota/5) }
