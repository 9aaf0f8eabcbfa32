package admin

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// recoverClock calls Config.RecoverClock, and returns a gRPC error.
func (a *Service) recoverClock(ctx context.Context, known uint64) error {
	if a.cfg.RecoverClock == nil {
		return nil
	}
	if err := a.cfg.RecoverClock(ctx, hlc.Timestamp(known)); err != nil {
		return status.Errorf(codes.Aborted, "advance the clock of %v past the lost writes: %v", a.self, err)
	}
	return nil
}
