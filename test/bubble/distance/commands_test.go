package distance

import (
	"bytes"
	"fmt"
	"regexp"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/ops"
)

var _ = register("commands",
	overRanges("placement explain r1", "r1", 2, 4),
	overRanges("placement history", "", 2, 4),
	overRanges("placement rules get", "", 2, 4),
	overRanges("placement pause", "", 3, 4),
	overRanges("ranges diverged", "", 2, 4),
	overRanges("clients", "", 3, 5),
	overRanges("slow", "", 3, 5),
	overRanges("quota ls", "", 2, 4),
	operation{
		// This count and the next vary with the phase of the placement driver's ticks.
		name: "flotilla ranges split, transfer and merge", regions: 35, client: 35,
		prepare: func(c *cluster, _ int) func() {
			prefix := c.prefix()
			c.nearby(func() { c.splitAt(prefix); c.lead(2, prefix) })
			left := regexp.MustCompile(`r\d+`).FindString(c.flotilla("", "ranges", "show", "--key", prefix))
			return func() {
				c.flotilla("", "ranges", "split", "--at", prefix+"m")
				c.flotilla("", "ranges", "transfer", left, "n3", "--interval", "10ms")
				c.flotilla("", "ranges", "merge", left, "--interval", "10ms")
			}
		},
	},
	operation{
		name: "flotilla ranges scatter, N ranges", n: 6, regions: 30, client: 30, growth: 30,
		prepare: func(c *cluster, n int) func() {
			prefix, _ := c.wide(n)
			c.nearby(func() {
				c.lead(2, prefix)
				time.Sleep(11 * time.Second) // until the ranges may be balanced again
			})
			return func() {
				out := c.flotilla("", "ranges", "scatter", "--prefix", prefix, "--interval", "10ms", "-o", "json")
				c.equal("whether half of the leaders moved", c.field(out, "leaders_moved").(float64) >= float64(n/2), true)
			}
		},
	},
	operation{
		// This command and session end handle 64 arguments at a time. Its commit may have to
		// verify the snapshot, depending on the leaders' clocks.
		name: "flotilla kv get, N ranges", n: 6, regions: 8, client: 10, growth: 4,
		prepare: func(c *cluster, n int) func() {
			_, keys := c.wide(n)
			return func() { c.prints("kv get "+string(bytes.Join(keys, []byte(" "))), "1\n", n) }
		},
	},
	operation{
		name: "flotilla session ls, N sessions", n: 5, regions: 3, client: 5,
		prepare: func(c *cluster, n int) func() {
			c.holdLocks(n)
			return func() { c.prints("session ls", "holder", n) }
		},
	},
	operation{
		name: "flotilla locks, N locks", n: 5, regions: 9, client: 12, growth: 2,
		prepare: func(c *cluster, n int) func() {
			prefix, _ := c.holdLocks(n)
			return func() { c.prints("locks "+prefix, prefix, n) }
		},
	},
	operation{
		name: "flotilla session end, N sessions", n: 3, regions: 10, client: 10,
		prepare: func(c *cluster, n int) func() {
			prefix, sessions := c.holdLocks(n)
			return func() {
				c.flotilla("", append([]string{"session", "end"}, sessions...)...)
				c.equal("the keys", c.keysOf(
					c.site.Client().ScanPrefix(c.ctx, []byte(prefix+"0/line/"), ops.WithLockKeys())), "[]")
			}
		},
	},
	operation{
		name: "flotilla mode read-only and back, N ranges", n: 6, regions: 26, client: 26, growth: 3,
		prepare: func(c *cluster, n int) func() {
			c.wide(n)
			return warmed(func() { // the first change creates the record
				c.flotilla("", "mode", "read-only")
				c.flotilla("", "mode", "read-write")
			})
		},
	},
)

// holdLocks takes n locks under a new prefix, each with its own session.
func (c *cluster) holdLocks(n int) (prefix string, sessions []string) {
	prefix, sessions = c.prefix(), make([]string, n)
	db := c.site.Client()
	c.inParallel(n, func(i int) error {
		s, err := db.NewSession(c.ctx, time.Hour, client.WithSessionName("holder"))
		if err == nil {
			sessions[i] = fmt.Sprint(s.ID())
			_, err = recipes.NewMutex(db, fmt.Append(nil, prefix, i)).Lock(c.ctx, s)
		}
		return err
	})
	return prefix, sessions
}

// overUsers measures a command in a cluster with TLS and N users, for whom USERS stands.
func overUsers(command, want string, regions, client int) operation {
	return operation{
		name: "flotilla " + command + ", N users", n: 3, regions: regions, client: client,
		prepare: func(c *cluster, n int) func() {
			c.secure()
			var users []string
			c.nearby(func() {
				for i := range n {
					users = append(users, fmt.Sprint("user-", i))
					c.flotilla("", "access", "grant", users[i], "read", "app/", "--certs", c.w.Certs())
				}
			})
			line := strings.Replace(command, "USERS", strings.Join(users, " "), 1)
			return func() { c.prints(line+" --certs "+c.w.Certs(), want, 1) }
		},
	}
}

// secure replaces the nodes with ones that use TLS, once. Only commands can reach those.
func (c *cluster) secure() {
	if c.site.Name == "secure" {
		return
	}
	c.site.Kill()
	c.site = c.w.SecureSite("secure", 3)
	c.nearby(func() {
		c.pause(true)
		c.lead(2, "")
	})
}

var _ = register("access",
	overUsers("access ls", "user-2", 2, 5),
	overUsers("access grant user-0 write app/", "", 3, 5),
	overUsers("access revoke user-0 read app/", "", 3, 5),
	overUsers("access token user-0", "flotilla-", 3, 5),
	overUsers("access remove USERS", "", 3, 5),
)
