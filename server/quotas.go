package server

import (
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// quotasRecord is the node-local record that holds the full prefixes.
const quotasRecord = "full-prefixes"

// loadQuotas refuses new data where the node did when it stopped. It may lead ranges long before a
// driver knows their sizes.
func (n *node) loadQuotas() error {
	data, err := n.store.State().GetLocal(quotasRecord)
	if err != nil {
		return fmt.Errorf("read the full prefixes: %w", err)
	}
	saved := &metapb.QuotaStates{}
	if err := proto.Unmarshal(data, saved); err != nil {
		return fmt.Errorf("decode the full prefixes: %w", err)
	}
	n.table.SetQuotaStates(saved.GetPrefixes())
	return nil
}

// applyQuotas enforces the driver's list, and saves it unless only sizes have changed.
func (n *node) applyQuotas(states *metapb.QuotaStates) {
	before := n.table.FullPrefixes()
	n.table.SetQuotaStates(states.GetPrefixes())
	n.table.SetShortHistory(states.GetShortHistory())
	full := n.table.FullPrefixes()
	if slices.EqualFunc(before, full, func(a, b *metapb.QuotaState) bool {
		return slices.Equal(a.Prefix, b.Prefix) && a.LimitBytes == b.LimitBytes
	}) {
		return
	}
	if n.table.Leads(systemID) { // all nodes get the same list, so one records it
		n.history.FullPrefixesChanged(before, full)
	}
	data, err := proto.Marshal(&metapb.QuotaStates{Prefixes: full})
	if err == nil {
		err = saveLocal(n.store, quotasRecord, data)
	}
	if err != nil {
		n.cfg.Logger.Warn("cannot save the full prefixes", "error", err)
	}
}
