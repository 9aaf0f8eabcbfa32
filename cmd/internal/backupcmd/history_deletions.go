package backupcmd

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/humanize"
)

// maxListedDeletions bounds the deletions that backup history holds in memory and prints.
const maxListedDeletions = 10_000

// deletionJSON is a deletion in JSON output. Before is the moment to restore.
type deletionJSON struct {
	Before   *momentJSON `json:"before"`
	End      *momentJSON `json:"end"`
	Keys     int64       `json:"keys"`
	FirstHex string      `json:"first_key_hex"`
	LastHex  string      `json:"last_key_hex"`
}

// listDeletions prints the largest deletions under a prefix, newest first.
func (h *keyHistory) listDeletions(
	ctx context.Context, b *format.Backup, c *history.Catalog,
) error {
	limit, total := min(cmp.Or(h.limit, maxListedDeletions), maxListedDeletions), 0
	var list []history.Deletion
	trim := func() {
		slices.SortFunc(list, func(a, b history.Deletion) int {
			return cmp.Or(cmp.Compare(b.Keys, a.Keys), cmp.Compare(b.From, a.From))
		})
		list = list[:min(len(list), limit)]
	}
	span := format.Span{Start: h.internalKey, End: client.PrefixEnd(h.internalKey)}
	damage, err := c.Deletions(ctx, b, span, h.from, func(d history.Deletion) {
		if list, total = append(list, d), total+1; len(list) == 2*limit {
			trim()
		}
	})
	if err != nil {
		return err
	}
	switch damage = cmp.Or(damage, firstDamage(c, h.from), gapAfter(c, h.from)); {
	case damage != nil && total == 0:
		return fmt.Errorf("cannot tell whether keys with the prefix %q were deleted: %w", h.key, damage)
	case total == 0:
		return fmt.Errorf("%w: the backup has no deletion of keys with the prefix %q in the searched period; flotilla backup ls shows where it ends", client.ErrNotFound, h.key)
	}
	if trim(); total > limit {
		h.app.Logf("showing the largest %d of %s; see --limit and --since", limit, humanize.Plural(total, "deletion"))
	}
	slices.SortFunc(list, func(a, b history.Deletion) int { return cmp.Compare(b.From, a.From) })
	if err := h.printDeletions(list); err != nil || damage == nil {
		return err
	}
	return fmt.Errorf("this list may be incomplete: %w", damage)
}

func (h *keyHistory) printDeletions(list []history.Deletion) error {
	skip := len(h.internalKey) - len(h.key)
	if !h.app.IsJSON() {
		return h.app.PrintTable("TIME\tTOOK\tKEYS\tFIRST\tLAST\tMOMENT BEFORE", func(add func(string, ...any)) {
			for _, d := range list {
				from, to := time.UnixMilli(d.From.Wall()), time.UnixMilli(d.To.Wall())
				add("%s\t%v\t%d\t%.*q\t%.*q\t--at %d", from.Format(time.DateTime+".000"),
					to.Sub(from), d.Keys, maxShownValue, d.First[skip:],
					maxShownValue, d.Last[skip:], uint64(d.From-1))
			}
		})
	}
	for _, d := range list {
		err := h.app.PrintJSON(deletionJSON{
			describeMoment(d.From - 1), describeMoment(d.To), d.Keys,
			cli.KeyHex(d.First[skip:]), cli.KeyHex(d.Last[skip:]),
		})
		if err != nil {
			return err
		}
	}
	return nil
}
