package placement

import (
	"math"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// variants returns one message for each field of m, with only that field set, and one with a field
// of a later release.
func variants[M proto.Message](t *testing.T, m M) (all []M) {
	fields := m.ProtoReflect().Descriptor().Fields()
	for i := range fields.Len() {
		v, f := m.ProtoReflect().New(), fields.Get(i)
		switch {
		case f.IsList():
			v.Mutable(f).List().AppendMutable()
		case f.Message() != nil:
			v.Mutable(f)
		case f.Enum() != nil:
			v.Set(f, protoreflect.ValueOfEnum(1))
		case f.Kind() == protoreflect.BytesKind:
			v.Set(f, protoreflect.ValueOfBytes([]byte{1}))
		case f.Kind() == protoreflect.Int64Kind, f.Kind() == protoreflect.Sint64Kind:
			v.Set(f, protoreflect.ValueOfInt64(math.MinInt64))
		case f.Kind() == protoreflect.Uint64Kind, f.Kind() == protoreflect.Fixed64Kind:
			v.Set(f, protoreflect.ValueOfUint64(1))
		default:
			t.Fatalf("cannot set %s: add a case for its type", f.FullName())
		}
		all = append(all, v.Interface().(M))
	}
	later := m.ProtoReflect().New()
	later.SetUnknown(protowire.AppendVarint(protowire.AppendTag(nil, 1000, protowire.VarintType), 1))
	return append(all, later.Interface().(M))
}

func TestInterningKeepsEveryField(t *testing.T) {
	t.Parallel()
	all := variants(t, &metapb.RangeDescriptor{})
	for _, p := range variants(t, &metapb.Replica{}) {
		all = append(all, &metapb.RangeDescriptor{Replicas: []*metapb.Replica{p}})
	}
	dir := newDirectory()
	for _, d := range all {
		if got := dir.intern(d); !proto.Equal(got, d) {
			t.Errorf("{%v} became {%v}", d, got)
		}
	}
}

func TestPackingKeepsEveryStatistic(t *testing.T) {
	t.Parallel()
	all := variants(t, &metapb.RangeStats{})
	for _, s := range append(all[:len(all)-1], nil, &metapb.RangeStats{}) {
		if got := packStats(s).unpack(); !proto.Equal(got, s) {
			t.Errorf("{%v} became {%v}", s, got)
		}
	}
}

func TestNeighborsShareKeysAndReplicas(t *testing.T) {
	t.Parallel()
	c := newCluster(Config{}.withDefaults(), 0)
	for _, i := range []uint64{0, 2, 1} {
		f := benchReport(denseNodes, i, 1, 1)
		d := f.GetDescriptor_()
		d.Replicas = voting(1, 2, 3)
		start, end, replica := &d.Start[0], &d.End[0], d.Replicas[0]
		if r := c.applyReport(1, f); !proto.Equal(r.desc, d) {
			t.Fatalf("{%v} became {%v}", d, r.desc)
		}
		if start != &d.Start[0] || end != &d.End[0] || replica != d.Replicas[0] {
			t.Fatal("the reported descriptor was modified")
		}
	}
	for id := ids.RangeID(2); id < 4; id++ {
		left, right := c.dir.byID[id].desc, c.dir.byID[id+1].desc
		if &left.End[0] != &right.Start[0] || &left.Replicas[0] != &right.Replicas[0] {
			t.Errorf("%v and its right neighbor have separate copies", id)
		}
	}
}

func TestInternedReplicasAreLimited(t *testing.T) {
	t.Parallel()
	dir := newDirectory()
	for i := range uint64(maxInterned + 1) {
		dir.internReplica(voter(1, i))
	}
	if len(dir.replicas) > maxInterned {
		t.Fatalf("%d replicas are interned", len(dir.replicas))
	}
}
