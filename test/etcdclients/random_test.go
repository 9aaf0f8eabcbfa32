//go:build clients

package etcdclients

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"regexp"
	"strings"
	"testing"
)

var seed = flag.Uint64("seed", 1, "seed of the random requests")

// leaseField matches the field that etcd 3.7 and later omit from keys-only responses.
var leaseField = regexp.MustCompile(` lease:\d+`)

// dice generates random requests. It uses few keys, leases and revisions, so requests collide and
// are often invalid.
type dice struct {
	*rand.Rand
	revision int64
}

func (d *dice) of(list ...string) string { return list[d.IntN(len(list))] }

// rarely returns text with probability 1/n.
func (d *dice) rarely(n int, text string) string {
	if d.IntN(n) > 0 {
		return ""
	}
	return " " + text
}

func (d *dice) key() string   { return `key:"` + d.of("a", "b", "ba", "c", "d", `\377`) + `"` }
func (d *dice) span() string  { return d.key() + d.rarely(2, `range_end:"`+d.of("b", "c", "z")+`"`) }
func (d *dice) value() string { return ` value:"` + d.of("", "1", "2") + `"` }
func (d *dice) lease() string { return d.of("1", "2") }
func (d *dice) near() string  { return fmt.Sprint(d.revision + 2 - int64(d.IntN(12))) }

func (d *dice) put() string {
	return d.key() + d.rarely(2, d.value()) + d.rarely(4, "lease:"+d.lease()) + d.rarely(2, "prev_kv:true") +
		d.rarely(12, "ignore_value:true") + d.rarely(12, "ignore_lease:true")
}

func (d *dice) get() string {
	return d.span() + d.rarely(3, "limit:"+d.of("1", "2")) + d.rarely(4, "revision:"+d.near()) +
		d.rarely(3, "sort_order:"+d.of("ASCEND", "DESCEND")) +
		d.rarely(3, "sort_target:"+d.of("VERSION", "CREATE", "MOD", "VALUE")) +
		d.rarely(4, d.of("keys_only", "count_only")+":true") +
		d.rarely(4, d.of("min", "max")+d.of("_mod", "_create")+"_revision:"+d.near())
}

func (d *dice) del() string { return d.span() + d.rarely(2, "prev_kv:true") }

func (d *dice) txn(depth int) (text string) {
	for range d.IntN(3) {
		text += "compare{" + d.span() + " result:" + d.of("EQUAL", "GREATER", "LESS", "NOT_EQUAL") + d.of(
			" target:VERSION version:"+d.of("0", "1", "2"), " target:CREATE create_revision:"+d.near(),
			" target:MOD mod_revision:"+d.near(), " target:VALUE"+d.value(), " target:LEASE lease:"+d.lease(),
		) + "} "
	}
	for range d.IntN(6) {
		op := d.of("put{"+d.put(), "put{"+d.put(), "range{"+d.get(), "range{"+d.get(), "delete_range{"+d.del())
		if depth > 0 && d.IntN(5) == 0 {
			op = "txn{" + d.txn(depth-1)
		}
		text += d.of("success", "failure") + "{request_" + op + "}} "
	}
	return text
}

func (d *dice) request() (method, text string) {
	switch n := d.IntN(40); {
	case n < 10:
		return "KV.Put", d.put()
	case n < 20:
		return "KV.Range", d.get()
	case n < 35:
		return "KV.Txn", d.txn(2)
	case n < 36:
		return "KV.DeleteRange", d.del()
	case n < 37:
		return "KV.Compact", "physical:true revision:" + d.near()
	case n < 39:
		return "Lease.LeaseGrant", "TTL:600 ID:" + d.lease()
	}
	return "Lease.LeaseRevoke", "ID:" + d.lease()
}

func TestRandomRequests(t *testing.T) {
	compareAtBothRevisions(t, nil, func(t *testing.T, endpoint string, base int64) string {
		conn, d := dial(t, endpoint), &dice{Rand: rand.New(rand.NewPCG(*seed, 0)), revision: base}
		var out strings.Builder
		for range 2000 {
			method, text := d.request()
			answer := call(t, conn, method, text)
			if strings.Contains(text, "keys_only") {
				answer = leaseField.ReplaceAllString(answer, "")
			}
			if _, rest, found := strings.Cut(answer, " revision:"); found {
				_, _ = fmt.Sscan(rest, &d.revision)
			}
			fmt.Fprintf(&out, "$ %s %s\n%s\n", method, text, answer)
		}
		return out.String()
	})
}
