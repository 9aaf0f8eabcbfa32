package api

import (
	"testing"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/apipb"
)

// countingReader has the same value in every key, or only in the first.
type countingReader struct {
	reader
	value       []byte
	onlyFirst   bool
	keys, trips int
}

func (r *countingReader) GetAll(keys ...[]byte) ([]client.Result, error) {
	results := make([]client.Result, len(keys))
	for i := range results {
		if r.keys == 0 || !r.onlyFirst {
			results[i] = client.Result{Value: r.value, Version: 1}
		}
		r.keys++
	}
	r.trips++
	return results, nil
}

func TestReadsFetchFewKeysBeyondTheirPage(t *testing.T) {
	t.Parallel()
	var groups firstGroups
	for i, step := range []struct {
		size        int
		onlyFirst   bool
		keys, trips int
	}{
		{100, false, 16, 1},
		{8 << 20, false, 16, 1},
		{8 << 20, false, 2, 2},
		{300 << 10, false, 4, 2},
		{8 << 20, true, 16, 5},
		{100, false, 16, 2},
		{100, false, 16, 1},
	} {
		rd := &countingReader{value: make([]byte, step.size), onlyFirst: step.onlyFirst}
		p := page{request: &apipb.ReadRequest{Keys: make([][]byte, 16)}}
		group := groups.begin(16)
		err := p.fill(t.Context(), &meteredEnv{}, rd, group)
		groups.end(group, &p)
		if err != nil || rd.keys != step.keys || rd.trips != step.trips {
			t.Errorf("read %d fetched %d keys in %d trips (%v), want %+v", i, rd.keys, rd.trips, err, step)
		}
	}
}

func TestManySmallValuesTakeOneRoundUntilOneIsLarge(t *testing.T) {
	t.Parallel()
	var groups firstGroups
	read := func(size int) *countingReader {
		rd := &countingReader{value: make([]byte, size)}
		p, group := page{request: &apipb.ReadRequest{Keys: make([][]byte, 100)}}, groups.begin(100)
		if err := p.fill(t.Context(), &meteredEnv{}, rd, group); err != nil {
			t.Fatal(err)
		}
		groups.end(group, &p)
		return rd
	}
	for range 100 {
		read(100)
	}
	if rd := read(100); rd.trips != 1 {
		t.Errorf("small values took %d trips", rd.trips)
	}
	for _, size := range []int{64 << 10, 8 << 20} {
		read(size)
		if rd := read(size); rd.keys > pageBytes/size+firstKeyGroup {
			t.Errorf("the second read of %d bytes per key fetched %d keys", size, rd.keys)
		}
	}
}
