package metrics

import (
	"math"
	"reflect"
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges"
	"github.com/flotilla-kv/flotilla/rpc"
	"github.com/flotilla-kv/flotilla/store/rowcache"
)

// emitted maps each value that collect emits to its metric name.
func emitted(t *testing.T, collect func(Emitter)) map[float64]string {
	t.Helper()
	reg := prometheus.NewRegistry()
	reg.MustRegister(Collector(collect))
	families, err := reg.Gather()
	if err != nil {
		t.Fatal(err)
	}
	values := map[float64]string{}
	for _, f := range families {
		for _, m := range f.GetMetric() {
			v := m.GetGauge().GetValue() + m.GetCounter().GetValue()
			if other, twice := values[v]; twice {
				t.Errorf("%s and %s have the same value", other, f.GetName())
			}
			values[v] = f.GetName()
		}
	}
	return values
}

// numbered gives each field of a numeric struct a distinct value.
func numbered[T any]() (m T, names []string) {
	v := reflect.ValueOf(&m).Elem()
	for i := range v.NumField() {
		v.Field(i).Set(reflect.ValueOf(i + 1).Convert(v.Field(i).Type()))
		names = append(names, v.Type().Field(i).Name)
	}
	return m, names
}

func TestEveryCounterIsExported(t *testing.T) {
	t.Parallel()
	groups, groupNames := numbered[multiraft.Metrics]()
	rows, rowNames := numbered[rowcache.Stats]()
	frames, frameNames := numbered[rpc.Metrics]()
	for what, c := range map[string]struct {
		names  []string
		values map[float64]string
	}{
		"multiraft": {groupNames, emitted(t, func(e Emitter) { e.Raft(groups) })},
		"rowcache":  {rowNames, emitted(t, func(e Emitter) { e.RowCache(rows) })},
		"rpc":       {frameNames, emitted(t, func(e Emitter) { e.Transport(frames) })},
	} {
		for i, name := range c.names {
			if _, ok := c.values[float64(i+1)]; !ok {
				t.Errorf("%s.Metrics.%s is not in /metrics", what, name)
			}
		}
	}
}

func TestDormancyIsExported(t *testing.T) {
	t.Parallel()
	got := emitted(t, func(e Emitter) {
		e.Dormancy(&metapb.Dormancy{Loaded: 1, Dormant: 2, Limit: math.MaxInt32},
			ranges.Counters{Loads: 3, Unloads: 4, DormantReads: 5})
	})
	want := map[float64]string{
		1: "flotilla_replicas_loaded", 2: "flotilla_replicas_dormant", 3: "flotilla_replica_loads_total",
		4: "flotilla_replica_unloads_total", 5: "flotilla_dormant_reads_total",
		math.Inf(1): "flotilla_replicas_loaded_limit",
	}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
