package process

import (
	"bytes"
	"fmt"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/ops/record"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// startRestoreSource backs up a cluster that has every kind of data, and returns the flag that
// selects that moment.
func startRestoreSource(t *testing.T, users ...string) (r *restoreRig, at string) {
	r = startRestoreRig(t, t.TempDir(), users...)
	if len(users) > 0 {
		r.ok("access grant ann read a/")
	}
	r.put("a/1", "then")
	r.put("a/2", "then")
	r.ok("ranges split --at a/2")
	r.ok("etcd create orders --quota 2GiB --replicas 1 --require region=eu")
	r.etcd("orders", kv.VerbRun, &pb.LeaseGrantRequest{ID: 7, TTL: 3600}, &pb.LeaseGrantResponse{})
	r.etcd("orders", kv.VerbRun, &pb.PutRequest{Key: []byte("o"), Lease: 7}, &pb.PutResponse{})
	session, err := r.admin.NewSession(t.Context(), time.Hour)
	r.check(err)
	_, err = session.Put(t.Context(), []byte("lock"), []byte("held"))
	r.check(err)
	r.ok("backup init")
	r.ok("backup run --once --every 1h")
	return r, fmt.Sprint(" --at ", uint64(r.restore("--prefix a/ --replace --dry-run").Version))
}

// in returns the rig with its failures going to a subtest.
func (r *restoreRig) in(t *testing.T) *restoreRig {
	rig, c := *r, *r.cluster
	rig.t, rig.cluster, c.T = t, &c, t
	return &rig
}

// everything describes the data that startRestoreSource writes, without what a restore renews.
func (r *restoreRig) everything() string {
	ask := func(query []byte) *kv.Request {
		return &kv.Request{Verb: kv.VerbAsk, Key: kv.KeyspaceHead("orders"), Value: query}
	}
	settings, keys := &metapb.KeyspaceSettings{}, &pb.RangeResponse{}
	_, err := keyspaces.Call(r.t.Context(), r.admin, ask(keyspace.SettingsQuery()), settings)
	if err == nil && !settings.GetLoading() {
		all := keyspace.Encode(&pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
		_, err = keyspaces.Call(r.t.Context(), r.admin, ask(all), keys)
	}
	for _, key := range keys.GetKvs() {
		key.Lease = min(key.Lease, 1) // a restore changes the ID
	}
	all := r.scan("")
	if all == refusesClients {
		return all
	}
	return fmt.Sprintln(all, "not attached:", r.ok("kv export").Stdout,
		keys.GetKvs(), settings.GetQuotaBytes(), err,
		"rule:", strings.Contains(r.ok("placement rules get").Stdout, "region=eu"),
		"user:", r.certs != "" && strings.Contains(r.ok("access ls").Stdout, "ann"))
}

// refusesClients is the state of a cluster or a prefix during its restore.
const refusesClients = "refuses clients"

// scan returns the keys with a prefix, or refusesClients.
func (r *restoreRig) scan(prefix string) string {
	mode, err := record.New(r.admin).Mode(r.t.Context())
	if r.check(err); mode.GetRecord().Restricted() {
		return refusesClients // a read would wait for its timeout
	}
	got := r.Flotilla(strings.Fields("kv scan " + prefix)...)
	if outputMatches(got, "being restored") {
		return refusesClients
	} else if got.Code != 0 {
		r.t.Fatalf("%+v", got)
	}
	return got.Stdout
}

// restoreTrial expects a restore to turn what state returns into want.
func (r *restoreRig) restoreTrial(flags string, state func() string, want string) interruptTrial {
	before := state()
	return interruptTrial{
		cluster: r.cluster, args: strings.Fields("restore " + flags),
		unfinished: `restore of |a restore holds`, refusal: `is not empty`,
		untouched: func() bool { return state() == before },
		check: func() error {
			if got := state(); got != want {
				return fmt.Errorf("the cluster has %q, want %q", got, want)
			}
			return nil
		},
		// This spares each trial the wait for a killed restore, which
		// TestAnInterruptedRestoreResumesAtItsMoment covers.
		afterKill: func(result) {
			records := record.New(r.admin)
			markers, err := records.Restores(r.t.Context())
			r.check(err)
			for _, m := range markers {
				m.State = bytes.Replace(m.State, []byte("{"), []byte(`{"stopped":true,`), 1)
				_, err := records.PutRestore(r.t.Context(), m)
				r.check(err)
			}
		},
	}
}

func interruptFullRestore(t *testing.T) func(*testing.T) interruptTrial {
	source, _ := startRestoreSource(t, "root")
	want := source.everything()
	source.Nodes[0].Kill()
	return func(t *testing.T) interruptTrial {
		r := startRestoreRig(t, source.dir, "root")
		return r.restoreTrial("", r.everything, want)
	}
}

func interruptPrefixRestore(t *testing.T) func(*testing.T) interruptTrial {
	source, _ := startRestoreSource(t)
	trials := 0
	return func(t *testing.T) interruptTrial {
		trials++
		r, to := source.in(t), fmt.Sprintf("copy-%d/", trials)
		r.ok("ranges split --at " + to + "2")
		want := to + "1\tthen\n" + to + "2\tthen\n"
		state := func() string {
			got := r.scan(to)
			if got != "" && got != refusesClients && got != want {
				t.Errorf("a client has read %q", got)
			}
			return got
		}
		return r.restoreTrial("--prefix a/ --as "+to, state, want)
	}
}

// interruptRestoreInPlace spoils the data that the flags select before each trial.
func interruptRestoreInPlace(flags string) interruptRow {
	has := func(flag string) bool { return strings.Contains(flags, flag) }
	return func(t *testing.T) func(*testing.T) interruptTrial {
		source, at := startRestoreSource(t)
		want := source.everything()
		if !has("--prefix") && !has("--keyspace") {
			at += " --skip-backup-check"
		}
		return func(t *testing.T) interruptTrial {
			r := source.in(t)
			if !has("--keyspace") {
				r.ok("kv del --prefix a/")
			}
			if has("--undelete") {
				r.ok("backup run --once --every 1h")
			} else if !has("--keyspace") {
				r.put("a/3", "later")
			}
			if !has("--prefix") {
				r.ok("etcd create orders --quota 3GiB")
				for _, key := range []string{"o", "later"} {
					r.etcd("orders", kv.VerbRun, &pb.PutRequest{Key: []byte(key)}, &pb.PutResponse{})
				}
			}
			return r.restoreTrial(flags+at, r.everything, want)
		}
	}
}
