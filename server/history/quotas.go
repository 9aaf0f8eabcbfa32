package history

import (
	"fmt"

	"github.com/flotilla-kv/flotilla/internal/eventkind"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// FullPrefixesChanged records the prefixes that have become full, and those that take data again.
func (r *Recorder) FullPrefixesChanged(before, after []*metapb.QuotaState) {
	record := func(prefix []byte, full bool, text string) {
		e := &activitypb.Event{Kind: eventkind.Quota, Warning: full, Text: text}
		setKeys(e, prefix, nil)
		r.events.add(e, summary{after: " more prefixes filled, or took new data again"})
	}
	for _, q := range without(after, before) {
		text := fmt.Sprintf("reached its quota of %s, and refuses new data", humanize.Bytes(q.LimitBytes))
		if q.FilledByHistory() {
			text += fmt.Sprintf("; it holds %s of old versions", humanize.Bytes(q.HistoryBytes))
		}
		record(q.Prefix, true, text)
	}
	for _, q := range without(before, after) {
		record(q.Prefix, false, "takes new data again")
	}
}

func without(all, except []*metapb.QuotaState) (rest []*metapb.QuotaState) {
	skip := map[string]bool{}
	for _, q := range except {
		skip[string(q.Prefix)] = true
	}
	for _, q := range all {
		if !skip[string(q.Prefix)] {
			rest = append(rest, q)
		}
	}
	return rest
}
