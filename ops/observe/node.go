package observe

import (
	"context"
	"sync"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
)

// NodeDetails describes one node.
type NodeDetails struct {
	TopNode
	Resources *Resources `json:"resources"`
}

// Resources describes a node's memory, disk and background work. Counters start with the node.
type Resources struct {
	CPULimit           float64 `json:"cpu_limit_cores"` // 0: none
	MemoryBytes        uint64  `json:"memory_bytes"`
	MemoryLimitBytes   uint64  `json:"memory_limit_bytes"` // 0: none
	BlockCacheBytes    uint64  `json:"block_cache_bytes"`
	MemTableBytes      uint64  `json:"memtable_bytes"`
	DiskBytes          uint64  `json:"disk_bytes"`
	DiskFreeBytes      uint64  `json:"disk_free_bytes"`
	StoreBytes         uint64  `json:"store_bytes"`
	CompactionDebt     uint64  `json:"compaction_debt_bytes"`
	ReadAmplification  uint32  `json:"read_amplification"`
	WriteStalled       bool    `json:"write_stalled"`
	WriteStalls        uint64  `json:"write_stalls"`
	Compactions        uint64  `json:"compactions"`
	Flushes            uint64  `json:"flushes"`
	BackgroundErrors   uint64  `json:"background_errors"`
	SnapshotsSending   uint64  `json:"snapshots_sending"`
	SnapshotsSent      uint64  `json:"snapshots_sent"`
	SnapshotsInstalled uint64  `json:"snapshots_installed"`
	ExpiredKeys        uint64  `json:"expired_keys"`
	ResolvedTxns       uint64  `json:"resolved_transactions"`
}

// Node reports on one node, with rates over DefaultTopWindow. It is for cluster administrators.
func (o *Observer) Node(ctx context.Context, node ids.NodeID) (*NodeDetails, error) {
	m, err := o.members(ctx)
	if err == nil {
		m, err = m.only(uint64(node))
	}
	if err != nil {
		return nil, err
	}
	var states []*activitypb.MembersReply
	var stateErr error
	var wg sync.WaitGroup
	wg.Go(func() { states, _, stateErr = gather(ctx, o, m, queryMembers) })
	rates, _, err := gather(ctx, o, m, queryRates(DefaultTopWindow, sampleStep))
	if wg.Wait(); err != nil {
		return nil, err
	}
	if stateErr != nil {
		return nil, stateErr
	}
	n := newTop(m, rates, states).Nodes[0]
	return &NodeDetails{n, newResources(states[0].GetResources())}, nil
}

func newResources(r *activitypb.NodeResources) *Resources {
	return &Resources{
		CPULimit: r.CpuLimitCores, MemoryBytes: r.MemoryBytes, MemoryLimitBytes: r.MemoryLimitBytes,
		BlockCacheBytes: r.BlockCacheBytes, MemTableBytes: r.MemtableBytes,
		DiskBytes: r.DiskBytes, DiskFreeBytes: r.DiskFreeBytes, StoreBytes: r.StoreBytes,
		CompactionDebt: r.CompactionDebtBytes, ReadAmplification: r.ReadAmplification,
		WriteStalled: r.WriteStalled, WriteStalls: r.WriteStalls,
		Compactions: r.Compactions, Flushes: r.Flushes, BackgroundErrors: r.BackgroundErrors,
		SnapshotsSending: r.SnapshotsSending, SnapshotsSent: r.SnapshotsSent,
		SnapshotsInstalled: r.SnapshotsInstalled,
		ExpiredKeys:        r.ExpiredKeys, ResolvedTxns: r.ResolvedTransactions,
	}
}
