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

const (
	promotionPrefix = "note-promoted-"
	// promotionProbe shares the prefix, to which a standby's credentials may be limited.
	promotionProbe = promotionPrefix + "probe"
)

// ProbePromotion returns an error unless the target would accept the note of a promotion.
func (b *Backup) ProbePromotion(ctx context.Context) error {
	err := b.put(ctx, promotionProbe, []byte(b.ID()))
	if err == nil {
		_ = b.target.Delete(ctx, promotionProbe) // if it stays, it is ignored
	}
	return err
}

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

// Promotions returns the version at which a standby took over, for each timeline that has one. It
// is below a timeline's start if the standby followed an earlier one.
//
// It does not check MACs, which a repair of backup.json invalidates: these notes only stop readers,
// and whoever can write to the target can do that anyway.
func (b *Backup) Promotions(ctx context.Context) (map[Timeline]hlc.Timestamp, error) {
	all, _, err := b.SignedPromotions(ctx)
	return all, err
}

// SignedPromotions is Promotions, and also returns the highest version with a valid MAC.
func (b *Backup) SignedPromotions(
	ctx context.Context,
) (all map[Timeline]hlc.Timestamp, signed hlc.Timestamp, err error) {
	all = map[Timeline]hlc.Timestamp{}
	err = b.listNotes(ctx, promotionPrefix, func(n noteFields) {
		t, at := Timeline(n[0]), hlc.Timestamp(n[1])
		all[t] = cmp.Or(all[t], at)
		if n == b.promotionNote(t, at) {
			signed = max(signed, at)
		}
	})
	return all, signed, err
}

// AnnouncePromotion is WritePromotion for a timeline and all newer ones. When it is repeated, it
// spares the newer ones, since their cluster may have been reopened.
func (b *Backup) AnnouncePromotion(ctx context.Context, t Timeline, at hlc.Timestamp) error {
	noted, err := b.Promotions(ctx)
	if err != nil {
		return err
	}
	all, err := b.Timelines(ctx)
	for _, other := range all {
		if other > t && noted[t] == 0 && err == nil {
			err = b.WritePromotion(ctx, other, at)
		}
	}
	if err != nil {
		return err
	}
	return b.WritePromotion(ctx, t, at)
}
