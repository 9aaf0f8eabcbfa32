package muxport

import (
	"bytes"
	"encoding/binary"
	"slices"
	"testing"
	"testing/synctest"

	"golang.org/x/net/http2"
)

// inEveryState runs test on connections that began with each sequence of requests. stream is the
// next unused one.
func inEveryState(t *testing.T, test func(t *testing.T, s *session, stream uint32)) {
	for name, before := range map[string][]string{
		"new": {}, "gRPC": {grpcType}, "HTTP": {jsonType}, "mixed": {grpcType, jsonType},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s, stream := newSession(t), uint32(1)
				for _, kind := range before {
					s.request(stream, kind, message(1))
					stream += 2
				}
				s.exchange()
				test(t, s, stream)
			})
		})
	}
}

func ofKind(frames []frame, kind http2.FrameType) []frame {
	return slices.DeleteFunc(slices.Clone(frames), func(f frame) bool { return f.kind() != kind })
}

func TestEverySettingsFrameIsAcknowledgedOnce(t *testing.T) {
	t.Parallel()
	for _, kind := range []string{grpcType, jsonType} {
		inEveryState(t, func(t *testing.T, s *session, stream uint32) {
			for _, count := range []int{20, 1, 0, 20} {
				for range count {
					_ = s.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 1 << 20})
				}
				s.request(stream, kind, message(1))
				stream += 2
				got := s.exchange()
				acks := slices.DeleteFunc(ofKind(got, http2.FrameSettings),
					func(f frame) bool { return !f.has(http2.FlagSettingsAck) })
				if len(acks) != count || len(ofKind(got, http2.FrameData)) == 0 {
					t.Errorf("%s: %d acknowledgements for %d frames, in %x", kind, len(acks), count, got)
				}
			}
		})
	}
}

func TestTheLastValueOfARepeatedSettingApplies(t *testing.T) {
	t.Parallel()
	inEveryState(t, func(t *testing.T, s *session, stream uint32) {
		_ = s.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 1},
			http2.Setting{ID: http2.SettingInitialWindowSize, Val: 100},
			http2.Setting{ID: http2.SettingInitialWindowSize, Val: 7})
		s.request(stream, jsonType, message(50))
		if data := ofKind(s.exchange(), http2.FrameData); len(data) != 1 || data[0].length() != 7 {
			t.Errorf("got %x, want 7 bytes", data)
		}
	})
}

func TestARequestWithHeadersOfHTTP1IsResetAndNoOther(t *testing.T) {
	t.Parallel()
	inEveryState(t, func(t *testing.T, s *session, stream uint32) {
		for _, field := range [][2]string{
			{"connection", "close"}, {"te", "trailers"}, {"te", "gzip"}, {"upgrade", "h2c"}, {"tag", "te"},
		} {
			s.request(stream, jsonType, message(1), field)
			got, reset := s.exchange(), numberFrame(http2.FrameRSTStream, stream, uint32(errProtocol))
			valid := field[1] == "trailers" || field[0] == "tag"
			if slices.ContainsFunc(got, func(f frame) bool { return bytes.Equal(f, reset) }) == valid ||
				valid && len(ofKind(got, http2.FrameData)) == 0 {
				t.Errorf("%q: got %x", field, got)
			}
			stream += 2
		}
	})
}

func TestAnInvalidFrameBeforeTheFirstRequestEndsTheConnection(t *testing.T) {
	t.Parallel()
	const valid, protocol = http2.ErrCodeNo, http2.ErrCodeProtocol
	const size, flow = http2.ErrCodeFrameSize, http2.ErrCodeFlowControl
	for _, c := range []struct {
		kind    http2.FrameType
		stream  uint32
		payload string
		want    http2.ErrCode
	}{
		{http2.FrameData, 0, "a", protocol},
		{http2.FrameData, 1, "a", protocol},
		{http2.FramePriority, 0, "\x00\x00\x00\x01\x00", protocol},
		{http2.FramePriority, 3, "\x00\x00\x00\x03\x00", protocol},
		{http2.FramePriority, 3, "\x00\x00\x00\x00\x00", valid},
		{http2.FrameRSTStream, 0, "\x00\x00\x00\x08", protocol},
		{http2.FrameRSTStream, 1, "\x00\x00\x00\x08", valid},
		{http2.FrameSettings, 1, "", protocol},
		{http2.FrameSettings, 0, "abc", size},
		{http2.FrameSettings, 0, "\x00\x02\x00\x00\x00\x02", protocol},
		{http2.FrameSettings, 0, "\x00\x04\x80\x00\x00\x00", flow},
		{http2.FrameSettings, 0, "\x00\x05\x00\x00\x00\x01", protocol},
		{http2.FrameSettings, 0, "\xfe\x03\x00\x00\x00\x01", valid},
		{http2.FramePushPromise, 1, "\x00\x00\x00\x02", protocol},
		{http2.FramePing, 1, "12345678", protocol},
		{http2.FramePing, 0, "123456", size},
		{http2.FrameGoAway, 1, "12345678", protocol},
		{http2.FrameWindowUpdate, 0, "\x00\x00\x00\x00", protocol},
		{http2.FrameWindowUpdate, 1, "\x00\x00\x00\x00", protocol},
		{http2.FrameWindowUpdate, 1, "\x00\x00\x00\x01", protocol},
		{http2.FrameWindowUpdate, 0, "abc", size},
		{http2.FrameWindowUpdate, 0, "\x7f\xff\x00\x01", flow},
		{http2.FrameWindowUpdate, 0, "\x7f\xff\x00\x00", valid},
		{0xfa, 1, "an extension", valid},
	} {
		synctest.Test(t, func(t *testing.T) {
			s, got := newSession(t), valid
			s.exchange()
			_ = s.WriteRawFrame(c.kind, 0, c.stream, []byte(c.payload))
			frames := s.exchange()
			if len(frames) > 0 && frames[0].kind() == http2.FrameGoAway {
				got = http2.ErrCode(binary.BigEndian.Uint32(frames[0].payload()[4:]))
			}
			s.request(5, grpcType, message(1))
			if served := len(s.exchange()) > 0; got != c.want || served != (got == valid) {
				t.Errorf("%+v: got %v, and served is %t", c, got, served)
			}
		})
	}
}
