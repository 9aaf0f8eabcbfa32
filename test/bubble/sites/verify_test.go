package sites

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/history"
	model "github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// verify waits until all clients work, and compares the primary's data with their ledger.
func (r *run) verify() {
	now := time.Now()
	r.await(checkProgress, "the clients", func() error {
		if idle := r.idleSince(now); len(idle) > 0 {
			return fmt.Errorf("these have stopped: %q", idle)
		}
		return nil
	})
	r.noteDormancy()
	acks, present := r.acknowledged(), map[string]string{}
	for _, data := range []map[string]string{r.readNative(), r.readEtcd()} {
		maps.Copy(present, data)
		r.verifyChain(data)
	}
	if present[drillKey] != "" {
		r.violate(checkDrills, "the primary has a drill's key")
	}
	for link, a := range acks {
		from, destroyed := r.unlisted[a.epoch]
		switch {
		case present[link] != "" && r.lost[link]:
			r.violate(checkWrites, "%s is present, but listed as lost", link)
		case r.lost[link]:
			r.note("an acknowledged write is listed as lost")
		case present[link] == "" && (!destroyed || a.at.Before(from)):
			r.violate(checkWrites, "%s, acknowledged at %v, is neither present nor listed as lost", link, a.at)
		}
	}
}

func (r *run) noteDormancy() {
	if r.maxLoaded == 0 {
		return
	}
	status, _ := ops.Call(r.ctx, r.primary.Client(), adminpb.AdminClient.Status, &adminpb.StatusRequest{})
	if status.GetDormant() > 0 {
		r.note("the primary has dormant ranges")
	}
}

func (r *run) readNative() map[string]string {
	data := map[string]string{}
	for row, err := range r.primary.Client().Scan(r.ctx, nil, nil) {
		r.must("scan", err)
		data[string(row.Key)] = string(row.Value)
	}
	return data
}

func (r *run) readEtcd() map[string]string {
	e, data := r.primary.Tools.Etcd(r.primary.IPs()[0], keyspace), map[string]string{}
	defer e.Conn.Close()
	all, err := e.Range(r.ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	r.must("etcd range", err)
	for _, row := range all.Kvs {
		data[string(row.Key)] = string(row.Value)
	}
	return data
}

// verifyChain consumes the data of one store.
func (r *run) verifyChain(data map[string]string) {
	for link := data[headKey]; link != firstLink; {
		previous, found := data[link]
		if !found {
			r.violate(checkChain, "the chain lacks %q", link)
			return
		}
		delete(data, link)
		link = previous
	}
	for key := range data {
		if strings.HasPrefix(key, linkPrefix) {
			r.violate(checkChain, "%s is not part of the chain", key)
		}
	}
}

// clientKey returns the native or etcd key of a row, or "".
func clientKey(row rows.Row) string {
	for _, prefix := range [][]byte{{kv.UserPrefix}, model.KeyRow(kv.KeyspaceHead(keyspace), nil)} {
		if key, ok := bytes.CutPrefix(row.Key, prefix); ok {
			return string(key)
		}
	}
	return ""
}

// listLosses reads what flotilla backup changes --after-version would, and counts the links in it.
func (r *run) listLosses(tail *history.Tail) (links int, incomplete error) {
	tail.Options.Spans = []format.Span{format.AllKeys()}
	for {
		chunk, err := tail.Next(r.ctx, func(row *rows.Row) {
			if key := clientKey(*row); strings.HasPrefix(key, linkPrefix) {
				r.locked(func() { r.lost[key], links = true, links+1 })
			}
		})
		r.must("list the lost writes", err)
		if chunk == nil {
			return links, tail.CheckLosses(r.ctx)
		}
		tail.At = chunk.End
		r.must("close a chunk", chunk.Close())
	}
}

func (r *run) verifyIncomplete(losses *history.Tail) {
	if _, incomplete := r.listLosses(losses); incomplete == nil {
		r.violate(checkWrites, "the list of lost writes claims to be complete without the old primary")
	}
}

func (r *run) verifyNoDrillIn(b *format.Backup) {
	latest, err := history.Locate(r.ctx, b, history.Latest)
	if errors.Is(err, history.ErrNotCovered) {
		return
	}
	r.must("find the backup's latest state", err)
	state, err := latest.Open(r.ctx, history.Options{Spans: []format.Span{format.AllKeys()}})
	r.must("open the backup", err)
	defer state.Close()
	r.must("read the backup", rows.Each(state.Rows(r.ctx, format.AllKeys()), func(row rows.Row) error {
		if clientKey(row) == drillKey {
			r.violate(checkDrills, "%v has a drill's key", b.Target())
		}
		return nil
	}))
}
