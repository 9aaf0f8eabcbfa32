package watchservice

import (
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Invalid watches are rejected before the table is used, so this session needs no ranges.
func TestWatchChecksKeysAndLimits(t *testing.T) {
	t.Parallel()
	user, end := []byte{kv.UserPrefix, 'a'}, []byte{kv.EndPrefix}
	s := NewSession(nil, &Limits{}, func() {})
	refuse := func(id uint64, start, end []byte, code kv.Code) {
		t.Helper()
		s.Handle(&kv.Request{
			Verb: kv.VerbWatch, ID: id, Key: start, End: end, Flags: kv.WatchFlags | kv.FlagNewWatch,
		})
		list := s.Fill()
		if len(list) != 1 || list[0].ID != id || list[0].Code != code || list[0].Message == "" {
			t.Errorf("[%x, %x): %+v", start, end, list)
		}
	}
	for i, span := range [][2][]byte{
		{{kv.SystemPrefix}, end}, {user, {kv.SystemPrefix}}, {user, {0xff}}, {nil, end}, {user, nil},
		{{0}, {1}}, {user, {kv.EndPrefix, 0}},
	} {
		refuse(uint64(i+1), span[0], span[1], kv.CodeInvalid)
	}
	refuse(3, user, end, kv.CodeInvalid) // a reused ID

	s.limits.watches.Add("", maxNodeWatches)
	refuse(20, user, end, kv.CodeTooLarge)
	if n := s.limits.watches.Total(); n != maxNodeWatches {
		t.Errorf("a rejected watch was counted: %d", n)
	}
	s.limits.watches.Add("", -maxNodeWatches)
	s.count.Add("", maxStreamWatches)
	refuse(21, user, end, kv.CodeTooLarge)
}

func TestAWatchOfAnOldClientIsRefused(t *testing.T) {
	t.Parallel()
	s := NewSession(nil, &Limits{}, func() {})
	for id, flags := range []uint8{0, kv.FlagInstant} {
		s.Handle(&kv.Request{
			Verb: kv.VerbWatch, ID: uint64(id + 1), Flags: flags,
			Key: []byte{kv.UserPrefix}, End: []byte{kv.EndPrefix},
		})
		if list := s.Fill(); len(list) != 1 || list[0].Code != kv.CodeInvalid ||
			!strings.Contains(list[0].Message, "upgrade") {
			t.Errorf("flags %b: %+v", flags, list)
		}
	}
}

// A backup watches every range, and one node may lead all of its replicas.
func TestTheLimitsAllowAWatchOfEveryReplica(t *testing.T) {
	t.Parallel()
	for replicas, want := range map[int]int{1: maxStreamWatches, 200_000: 200_000} {
		l := &Limits{counts: func() (int, int) { return replicas, 0 }}
		if perStream, perNode := l.get(); perStream != want || perNode != 4*want {
			t.Errorf("with %d replicas, the limits are %d and %d", replicas, perStream, perNode)
		}
	}
}

// A progress response covers all watches received so far, so their errors must precede it.
func TestProgressFollowsTheRefusalsOfItsWatches(t *testing.T) {
	t.Parallel()
	s := NewSession(nil, &Limits{}, func() {})
	s.Handle(&kv.Request{Verb: kv.VerbWatch, ID: 1, Flags: kv.WatchFlags, Key: []byte{0}, End: []byte{1}})
	s.Handle(&kv.Request{Verb: kv.Verb(99), ID: 2})
	if list := s.Fill(); len(list) != 2 || list[1].Code != kv.CodeUnknownVerb {
		t.Errorf("%+v", list)
	}
}

// A backup watch passes the key checks, so full read access must not be enough for it.
func TestOnlyAdministratorsMayWatchForABackup(t *testing.T) {
	t.Parallel()
	list, err := access.Change(nil, "root", []*adminpb.AccessChange{{
		Name: "ann", What: &adminpb.AccessChange_Grant{
			Grant: &metapb.AccessGrant{Rights: uint32(access.Read | access.Write)},
		},
	}}, 0)
	if err != nil {
		t.Fatal(err)
	}
	var guard access.Guard
	guard.Install(list)
	// The node is at its limit, which refuses an authorized watch before the table is used.
	limits := &Limits{}
	limits.watches.Add("", 2*maxNodeWatches)
	for user, want := range map[string]kv.Code{"ann": kv.CodeDenied, "root": kv.CodeTooLarge} {
		s := NewSession(nil, limits, func() {})
		s.caller = guard.Caller(user, nil, func() int64 { return 0 })
		for i, start := range []byte{kv.SystemPrefix, kv.KeyspacePrefix, kv.UserPrefix} {
			s.Handle(&kv.Request{
				Verb: kv.VerbWatch, ID: uint64(i + 1), Flags: kv.WatchFlags | kv.FlagBackup | kv.FlagNewWatch,
				Key: []byte{start}, End: []byte{kv.EndPrefix},
			})
			if got := s.Fill(); len(got) != 1 || got[0].Code != want {
				t.Errorf("%s from %#x: %+v, want %v", user, start, got, want)
			}
		}
	}
}
