package format

import (
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"fmt"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

const promotionPrefix = "note-promoted-"

// promotionNote names the note that a standby has taken over. The note takes a cluster offline, so
// it has a MAC: unless the backup is unencrypted, access to the target is not enough to write one.
func (b *Backup) promotionNote(t Timeline, at hlc.Timestamp) noteFields {
	mac := hmac.New(sha256.New, b.secret)
	fmt.Fprintf(mac, "flotilla promotion %s %v %d", b.ID(), t, uint64(at))
	return noteFields{uint64(t), uint64(at), binary.BigEndian.Uint64(mac.Sum(nil))}
}

// WritePromotion notes that a standby has taken over, with a timeline's versions up to at.
func (b *Backup) WritePromotion(ctx context.Context, t Timeline, at hlc.Timestamp) error {
	name := noteName(promotionPrefix, b.promotionNote(t, at))
	return b.put(ctx, name, fmt.Appendf(nil, "%s %s\n", name, b.ID()))
}

// Promotions returns the version at which a standby took over, for each timeline that has one.
func (b *Backup) Promotions(ctx context.Context) (map[Timeline]hlc.Timestamp, error) {
	all := map[Timeline]hlc.Timestamp{}
	err := b.listNotes(ctx, promotionPrefix, func(n noteFields) {
		if t, at := Timeline(n[0]), hlc.Timestamp(n[1]); n == b.promotionNote(t, at) {
			all[t] = cmp.Or(all[t], at)
		}
	})
	return all, err
}
