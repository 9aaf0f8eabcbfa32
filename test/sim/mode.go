package sim

import (
	"bytes"
	"math/rand/v2"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// modeChanger stops and reopens the cluster, one range after another. It checks each span against
// its own timestamp, which is stricter than the highest of them that flotilla mode prints.
type modeChanger struct {
	sim    *Sim
	rand   *rand.Rand
	client *client
	epoch  uint64
}

func (s *Sim) beginModes() {
	if s.options.Modes {
		x := &modeChanger{sim: s, rand: stream(s.options.Seed, concernMode)}
		x.client = newClient(s, len(s.clients))
		s.clients = append(s.clients, x.client)
		x.next()
	}
}

// send repeats a request while the cluster is unavailable.
func (x *modeChanger) send(r kv.Request, done func(*kv.Response)) {
	x.sim.loop.after(between(x.rand, 0, 20*time.Millisecond), func() {
		x.client.start(&core.Call{
			Request: r, Deadline: x.sim.loop.now + callTimeout,
			Done: func(resp *kv.Response) {
				if resp.Code == kv.CodeUnavailable || resp.Code == kv.CodeUnknownOutcome {
					x.send(r, done)
				} else {
					done(resp)
				}
			},
		})
	})
}

// walk sends a request to each range of its span.
func (x *modeChanger) walk(r kv.Request, each func([]byte, *kv.Response), done func()) {
	x.send(r, func(resp *kv.Response) {
		switch resp.Code {
		case kv.CodeBelowThreshold: // an export, which proves nothing then
			done()
		case kv.CodeOK:
			each(r.Key, resp)
			r.Key = bytes.Clone(resp.ResumeKey)
			if r.Verb == kv.VerbExport {
				r.Expected = kv.ExportCursor(resp.Instant) // a page may end within a key's versions
			}
			if bytes.Equal(r.Key, r.End) {
				done()
			} else {
				x.sim.loop.after(x.mergeAcross(r), func() { x.walk(r, each, done) })
			}
		default:
			x.sim.fail("%v at %q: %v: %s", r.Verb, r.Key, resp.Code, resp.Message)
		}
	})
}

// mergeAcross sometimes merges the last range that has a new mode with the first that lacks it. It
// returns how long the walk must pause for that.
func (x *modeChanger) mergeAcross(next kv.Request) time.Duration {
	list := x.sim.checker.tiles.list
	for i := 2; i < len(list) && len(next.Value) > 0 && !x.sim.quiet; i++ {
		if bytes.Equal(list[i].Start, next.Key) && chance(x.rand, 0.3) {
			x.sim.mergePair(list[i-1], list[i])
			return between(x.rand, 0, time.Second)
		}
	}
	return 0
}

// set changes the mode, and checks that every range has it.
func (x *modeChanger) set(to metapb.Mode, each func([]byte, *kv.Response), done func()) {
	x.epoch++
	query := kv.Request{Verb: kv.VerbMode, Key: []byte{kv.SessionPrefix}, End: []byte{kv.EndPrefix}}
	change := query
	change.Value, _ = proto.Marshal(&metapb.RangeMode{Epoch: x.epoch, Mode: to})
	x.walk(change, each, func() {
		x.walk(query, func(start []byte, resp *kv.Response) {
			if !bytes.Equal(resp.Value, change.Value) {
				x.sim.fail("the range of %q lacks the mode of epoch %d", start, x.epoch)
			}
		}, done)
	})
}

func (x *modeChanger) next() {
	x.sim.loop.after(between(x.rand, time.Second, 3*time.Second), func() {
		if x.sim.quiet {
			return
		}
		var later []kv.Request // exports of what was written after the stop
		x.set(metapb.Mode(1+x.rand.IntN(2)), func(start []byte, resp *kv.Response) {
			later = append(later, kv.Request{
				Verb: kv.VerbExport, Flags: kv.FlagVersions, ExpectedVersion: resp.Timestamp,
				Key: start, End: bytes.Clone(resp.ResumeKey),
			})
		}, func() {
			stale := kv.Request{Verb: kv.VerbPut, Key: userKey("holder"), Epoch: x.epoch - 1}
			if stale.Epoch == 0 {
				x.check(later)
				return
			}
			x.send(stale, func(*kv.Response) { x.check(later) })
		})
	})
}

// check runs the exports, and then reopens the cluster.
func (x *modeChanger) check(later []kv.Request) {
	if len(later) == 0 {
		x.sim.count("modes_checked")
		x.set(metapb.Mode_MODE_READ_WRITE, func([]byte, *kv.Response) {}, x.next)
		return
	}
	x.walk(later[0], func(_ []byte, resp *kv.Response) {
		for row, rest, err := rows.Cut(resp.Value); err == nil; row, rest, err = rows.Cut(rest) {
			// Keys expire in every mode.
			expires := bytes.HasPrefix(row.Key, userKey(expiringPrefix)) ||
				bytes.HasPrefix(row.Key, userKey(coldPrefix)) || x.sim.expiring[string(row.Key)]
			if row.Deleted && (expires || x.sim.queue.expires(row.Key)) {
				x.sim.count("keys_expired_while_stopped")
				continue
			}
			x.sim.fail("%q was written at %d, after its range had stopped at %d",
				row.Key, row.Timestamp, later[0].ExpectedVersion)
		}
	}, func() { x.check(later[1:]) })
}
