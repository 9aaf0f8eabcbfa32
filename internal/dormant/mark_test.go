package dormant

import (
	"math/rand/v2"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// golden pins the stored format.
const golden = "\x01a\x01b\x07\x02\x03\x04\x01\x05\x06\x08\x03\x01\x01\x02\x02\x03\x03" +
	"\x04\x09\x0a\x0b\x01\x0c\x01\x02\x03\x04\x05\x06\x07\x08\x80\x01" +
	"\x09\x51\x0d\x00\x00\x00\x00\x00\x00\x00"

func example() *Contents {
	c := &Contents{
		Header: Header{Range: 7, Generation: 2, Term: 3, Index: 4, Leader: 1,
			GCDue: 5, ExpiryDue: 6, Newest: 8},
		Descriptor: &metapb.RangeDescriptor{RangeId: 7, Generation: 2, Start: []byte("a"), End: []byte("b"),
			NextReplicaId: 4, StickyUntil: 9, Settled: 10, ForkedAt: 13},
		Stats: &metapb.RangeStats{Keys: 1, Versions: 2, Tombstones: 3, KeyBytes: 4, ValueBytes: 5,
			LiveBytes: 6, Intents: 7, GarbageBytes: 8, Expiring: 128},
		Threshold: 11, Offline: true, NotBefore: 12,
	}
	for n := range uint64(3) {
		c.Descriptor.Replicas = append(c.Descriptor.Replicas,
			&metapb.Replica{NodeId: n + 1, ReplicaId: n + 1})
	}
	return c
}

func TestTheStoredFormatOfAMarkIsStable(t *testing.T) {
	want := example()
	m, err := Parse([]byte(golden + "a later part"))
	if got := want.Encode(); got != golden || err != nil {
		t.Fatalf("the mark is %q: %v", got, err)
	}
	if got := m.Decode(); got.Header != want.Header || got.Encode() != golden ||
		!proto.Equal(got.Descriptor, want.Descriptor) || !proto.Equal(got.Stats, want.Stats) {
		t.Fatalf("decoded %+v", got)
	}
}

func TestParseRejectsDamagedMarks(t *testing.T) {
	twice := example()
	twice.Descriptor.Replicas[2].NodeId = 1
	fixed := golden[:len(golden)-10]
	damaged := []string{string(twice.Encode()), fixed + "\x03\x12\x01z", fixed + "\x02\x2a\x00"}
	for n := range len(golden) {
		damaged = append(damaged, golden[:n])
	}
	for _, data := range damaged {
		if _, err := Parse([]byte(data)); err == nil {
			t.Errorf("%q is accepted", data)
		}
	}
}

func FuzzParse(f *testing.F) {
	rng := rand.New(rand.NewPCG(1, 1))
	for range 200 {
		data := []byte(golden)
		data[rng.IntN(len(data))] = byte(rng.IntN(1 << rng.IntN(9)))
		f.Add(data)
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		m, err := Parse(data)
		if err != nil {
			return
		}
		c, s := m.Decode(), newNetwork().sets[1]
		if d := c.Descriptor; string(d.Start) != m.Start() || string(d.End) != m.End() ||
			len(d.Replicas) != len(m.appendNodes(nil)) || c.Encode().Header() != m.Header() {
			t.Fatalf("%q has the descriptor %v", m, d)
		}
		s.Add(m)
		e := s.Get(c.Range)
		if !slices.Equal(s.Within(nil, c.Descriptor.End, -1), []*Entry{e}) {
			t.Fatal("the mark is not found by key")
		}
		s.Confirm([]*Entry{e}, 1, func([]Outcome) {})
		s.Remove(e)
	})
}
