package distance

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

var _ = register("settings",
	overRanges("hot", "", 4, 6),
	overRanges("ranges diverged r1", "n3", 5, 8),
	operation{
		name: "flotilla shell, with one command", regions: 3, client: 5,
		prepare: onKey(func(c *cluster, key []byte) {
			c.equal("the output", c.flotilla("get "+string(key)+"\n", "shell"), "1\n")
		}),
	},
	overRules("check", 6, 7),
	overRules("set --yes", 9, 8),
	operation{
		name: "flotilla placement resume", regions: 4, client: 5,
		prepare: func(c *cluster, _ int) func() {
			return func() { c.logs("placement resume", "OK", 1) }
		},
	},
)

// overRules measures a command of placement rules, with N rules that move nothing. The driver
// may answer at its next tick.
func overRules(command string, regions, client int) operation {
	return operation{
		name: "flotilla placement rules " + command + ", N rules", n: 3, regions: regions, client: client, growth: 2,
		prepare: func(c *cluster, n int) func() {
			rules := []string{`{"name": "default", "prefix": "", "replicas": 3}`}
			for i := range n {
				rules = append(rules, fmt.Sprintf(`{"name": "rule-%d", "prefix": "rule-%[1]d/", "replicas": 3}`, i))
			}
			file := filepath.Join(c.t.TempDir(), "rules.json")
			now, err := ops.FetchRules(c.ctx, c.site.Client())
			c.must(err)
			text := fmt.Appendf(nil, `{"version": %d, "rules": [%s]}`, now.GetVersion(), strings.Join(rules, ","))
			c.must(os.WriteFile(file, text, 0o600))
			return func() { c.logs("placement rules "+command+" "+file, "0 replicas", 1) }
		},
	}
}

// Both commands take about 10, and wait up to 2 s until every node has reported, also in the baseline.
var _ = register("quotas",
	operation{
		name: "flotilla quota set, N ranges and N other quotas", n: 5, regions: 35, client: 35, growth: 30,
		prepare: func(c *cluster, n int) func() {
			prefix := c.withQuotas(n)
			return func() { c.logs("quota set "+prefix+" 1GiB", "has a quota of 1.0 GiB", 1) }
		},
	},
	operation{
		name: "flotilla quota rm, N ranges and N other quotas", n: 5, regions: 35, client: 35, growth: 30,
		prepare: func(c *cluster, n int) func() {
			prefix := c.withQuotas(n)
			c.nearby(func() { c.flotilla("", "quota", "set", prefix, "1GiB") })
			return func() { c.logs("quota rm "+prefix, "OK", 1) }
		},
	},
)

// withQuotas returns a prefix with n ranges, each of which has a quota. The prefix has none, and its
// bounds are those of ranges.
func (c *cluster) withQuotas(n int) (prefix string) {
	prefix, _ = c.wide(n)
	request := &adminpb.SetQuotasRequest{}
	c.nearby(func() {
		for i := range n {
			inner := fmt.Appendf(nil, "%s%04d", prefix, i)
			request.Set = append(request.Set, &metapb.Quota{Prefix: inner, LimitBytes: 1 << 20})
		}
		c.must(ops.SetQuotas(c.ctx, c.site.Client(), request))
		c.pause(false) // placement must split the prefixes off
		c.flotilla("", "quota", "set", prefix, "none")
		c.flotilla("", "quota", "rm", prefix)
		c.pause(true)
		c.lead(2, "")
	})
	return prefix
}
