package nodecmd

import (
	"fmt"
	"testing"

	"github.com/flotilla-kv/flotilla/server"
	"github.com/flotilla-kv/flotilla/test/doctable"
)

func TestTheSizingPageShowsTheMemoryPlan(t *testing.T) {
	t.Parallel()
	small, large := server.PlanMemory(512<<20), server.PlanMemory(8<<30)
	var rows []doctable.Row
	add := func(name, use string, small, large int64) {
		cells := []string{use, fmt.Sprint(small>>20, " MiB"), fmt.Sprint(large>>20, " MiB")}
		rows = append(rows, doctable.Row{Name: name, Cells: cells})
	}
	const limits = "../reference/limits.md#memory-for-"
	add("runtime", "Go runtime's memory limit", small.Runtime, large.Runtime)
	add("block", "Block cache (`--cache-size`)", small.BlockCache, large.BlockCache)
	add("requests", "[Requests and responses]("+limits+"requests)", small.Requests, large.Requests)
	add("watches", "[Idle watches]("+limits+"watches)", small.Watches, large.Watches)
	add("changes", "Recent changes of watched ranges", small.ChangeBuffers, large.ChangeBuffers)
	add("row", "Row cache (`--row-cache-size`)", small.RowCache, large.RowCache)
	add("memtable", "Each of two to four memtables", small.MemTable, large.MemTable)
	add("entry", "Raft entry cache", small.EntryCache, large.EntryCache)
	add("replicas", "[Loaded replicas](#many-ranges) (`--max-loaded-replicas`)",
		small.LoadedReplicas, large.LoadedReplicas)
	add("value", "Largest new value (`--max-value-size`)", small.Value, large.Value)
	doctable.Check(t, "../../../docs/operate/sizing.md", "memory", rows, *update)
}
