package kvservice

import (
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/framecodec"
)

// stalledStream accepts frames, and writes none of them.
type stalledStream struct {
	grpc.ServerStream
	frames []*framecodec.Raw
}

func (s *stalledStream) SendMsg(m any) error {
	s.frames = append(s.frames, m.(*framecodec.Raw))
	return nil
}

func TestTheReaderAnswersALoneGetOnlyIfThatCannotBlock(t *testing.T) {
	t.Parallel()
	table, out := &fakeTable{answerAt: true}, &stalledStream{}
	clock := hlc.NewHybrid(frozenClock{wall: 1000}, hlc.New(1000, 0), time.Second)
	c := testStream(New(Config{Submit: table.submitAll, Clock: clock}))
	c.s = out
	get := func(wantFrames, wantWakes int) {
		t.Helper()
		submitFrame(t, c, gets(1, 1)...)
		if len(out.frames) != wantFrames || len(c.ready) != wantWakes {
			t.Fatalf("%d frames were sent, and the writer was woken %d times", len(out.frames), len(c.ready))
		}
	}
	get(1, 0)
	out.frames[0].Pool.Put(&out.frames[0].Data)
	get(2, 0)
	get(2, 1) // the second frame is unwritten
}
