package health

import (
	"fmt"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func TestTheStatusNamesTheStepsThatAccessNeeds(t *testing.T) {
	scraped := access.First()
	scraped.Entries = append(scraped.Entries, &metapb.AccessEntry{
		Name: "scraper", Grants: []*metapb.AccessGrant{{Rights: uint32(access.Metrics)}},
	})
	const before, after = version.ClosedAccess - 1, version.ClosedAccess
	for name, c := range map[string]struct {
		at     version.Cluster
		access Access
		want   string
	}{
		"without TLS":       {before, Access{}, ""},
		"open":              {before, Access{secured: true}, "--also finalize metrics"},
		"not finalized":     {before, Access{true, access.First(), false}, "finalize metrics"},
		"new":               {after, Access{true, access.First(), false}, ""},
		"unscraped quotas":  {after, Access{true, access.First(), true}, "metrics"},
		"with a permission": {after, Access{true, scraped, true}, ""},
	} {
		s := &Report{ClusterVersion: uint64(c.at)}
		s.AddAccess(c.access)
		var got []string
		for _, word := range []string{"--also", "finalize", "metrics"} {
			if strings.Contains(fmt.Sprint(s.Findings, s.Notes), word) {
				got = append(got, word)
			}
		}
		if strings.Join(got, " ") != c.want {
			t.Errorf("%s: %v, %q", name, s.Findings, s.Notes)
		}
	}
}
