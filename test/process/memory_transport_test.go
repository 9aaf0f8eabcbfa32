package process

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/proto/framecodec"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// These callers encode nothing and keep no response, so that the test needs little memory and CPU.

// wanted says what completes a call.
type wanted int

const (
	wantAnswer wanted = iota // a response, or an error that blames the request
	wantSuccess
	wantData // a megabyte of responses
)

const wantedBytes = 1_000_000

// refusedInBatch is in the result of a batch's call that exceeds the node's limit of calls.
const refusedInBatch = "calls in progress: send fewer"

var errNotLeader = errors.New("not the leader")

func encodeProto(m proto.Message) []byte {
	data, _ := proto.Marshal(m)
	return data
}

// openRawStream opens a stream whose window stays small, so that unread responses stay on the node.
func openRawStream(ctx context.Context, address, method string) (grpc.ClientStream, error) {
	conn, err := grpc.NewClient("passthrough:///"+address, grpc.WithNoProxy(),
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithDisableRetry(),
		grpc.WithStaticStreamWindowSize(64<<10), grpc.WithStaticConnWindowSize(16<<20))
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { _ = conn.Close() })
	return conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method,
		grpc.ForceCodecV2(framecodec.Codec{}), grpc.MaxCallRecvMsgSize(1<<30))
}

func overGRPC(address, method string, request []byte, want wanted) largeCaller {
	return func(ctx context.Context, _ int, pause func()) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		s, err := openRawStream(ctx, address, method)
		if err != nil {
			return err
		}
		_, _ = s.SendMsg(&framecodec.Raw{Data: request}), s.CloseSend() // RecvMsg has the reason
		pause()
		var in framecodec.Raw
		err = s.RecvMsg(&in)
		for size := len(in.Data); err == nil && want == wantData && size < wantedBytes; {
			if bytes.Contains(in.Data, []byte(refusedInBatch)) {
				return errRefused
			}
			err = s.RecvMsg(&in)
			size += len(in.Data)
		}
		switch status.Code(err) {
		case codes.Unavailable, codes.Internal, codes.DeadlineExceeded, codes.Canceled:
			return err
		case codes.ResourceExhausted:
			return fmt.Errorf("%w: %w", errRefused, err)
		}
		if want == wantAnswer {
			return nil
		}
		return err
	}
}

// requestStart returns the first lines of an HTTP request, which pass on ctx's deadline.
func requestStart(ctx context.Context, method, path string) string {
	deadline, _ := ctx.Deadline()
	millis := time.Until(deadline).Milliseconds()
	if strings.HasPrefix(path, "/v3/") { // the etcd gateway
		return fmt.Sprintf("%s %s HTTP/1.1\r\nGrpc-Timeout: %dm\r\n", method, path, millis)
	}
	return fmt.Sprintf("%s %s?timeout=%dms HTTP/1.1\r\n", method, path, millis)
}

func overHTTP(address, method, path string, body []byte, want wanted) largeCaller {
	return func(ctx context.Context, _ int, pause func()) error {
		conn, err := net.Dial("tcp", address)
		if err != nil {
			return err
		}
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		context.AfterFunc(ctx, func() { _ = conn.Close() })
		_ = conn.(*net.TCPConn).SetLinger(0) // or the node would still receive what is buffered
		header := fmt.Appendf(nil, "%sHost: %s\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n", requestStart(ctx, method, path), address, len(body))
		if _, err := (&net.Buffers{header, body}).WriteTo(conn); err != nil {
			return err
		}
		pause()
		resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
		switch {
		case err != nil:
		case resp.StatusCode == http.StatusTooManyRequests:
			err = errRefused
		case resp.StatusCode >= 500, resp.StatusCode >= 300 && want != wantAnswer:
			text, _ := io.ReadAll(resp.Body)
			err = fmt.Errorf("%s: %s", resp.Status, text)
		case want == wantData:
			var data bytes.Buffer
			if _, err = io.CopyN(&data, resp.Body, wantedBytes); err != nil &&
				bytes.Contains(data.Bytes(), []byte(refusedInBatch)) {
				err = errRefused
			}
		}
		return err
	}
}

// overNative sends one of the requests to its leader, through another node if proxied is set.
func (r *memoryRig) overNative(
	service string, proxied bool, want wanted, requests ...kv.Request,
) largeCaller {
	hello := kv.AppendHello(nil, 0, encodeProto(&metapb.Hello{ProtocolMin: 1, ProtocolMax: 1}))
	open := func(ctx context.Context, node int, service string, frame []byte) (grpc.ClientStream, error) {
		if proxied {
			ctx = metadata.AppendToOutgoingContext(ctx, "flotilla-to", fmt.Sprint(node+1))
			node = (node + 1) % len(r.Nodes)
		}
		s, err := openRawStream(ctx, r.Nodes[node].Listen, "/flotilla."+service+"/Stream")
		if err != nil {
			return nil, err
		}
		return s, errors.Join(s.SendMsg(&framecodec.Raw{Data: hello}),
			s.SendMsg(&framecodec.Raw{Data: frame}))
	}
	var frames [][]byte
	for _, request := range requests {
		frames = append(frames, frameOf(request))
	}
	leader := 0
	r.poll("the leader", func() error {
		leader = (leader + 1) % len(r.Nodes)
		s, err := open(r.T.Context(), leader, "KV", frameOf(kv.Request{Verb: kv.VerbGet, Key: inUser("small")}))
		if err != nil {
			return err
		}
		return awaitNative(s, wantSuccess)
	})
	return func(ctx context.Context, caller int, pause func()) error {
		for leader := leader; ; {
			attempt, cancel := context.WithCancel(ctx)
			s, err := open(attempt, leader, service, frames[caller%len(frames)])
			if err == nil {
				pause()
				err = awaitNative(s, want)
			}
			cancel()
			if errors.Is(err, errNotLeader) { // placement has moved it
				leader = (leader + 1) % len(r.Nodes)
				continue
			}
			// Most callers give up after a refusal, which spares the test their uploads.
			if !errors.Is(err, errRefused) || caller >= memoryAnswers {
				return err
			}
			time.Sleep(100 * time.Millisecond)
		}
	}
}

func frameOf(request kv.Request) []byte {
	request.ID = 1
	return kv.AppendRequest(kv.AppendFrameHeader(nil, kv.FrameRequests, 0, 1), &request)
}

func awaitNative(s grpc.ClientStream, want wanted) error {
	for {
		var in framecodec.Raw
		var f kv.Frame
		err := s.RecvMsg(&in)
		if status.Code(err) == codes.ResourceExhausted {
			return errRefused
		}
		if err := cmp.Or(err, kv.DecodeFrame(in.Data, &f)); err != nil {
			return err
		}
		for _, resp := range f.Responses {
			switch {
			case resp.Code == kv.CodeOverloaded:
				return errRefused
			case want == wantAnswer, resp.DataBytes() >= wantedBytes:
				return nil
			case resp.Code == kv.CodeNotLeader:
				return errNotLeader
			case resp.Code != kv.CodeOK:
				return fmt.Errorf("%v: %s", resp.Code, resp.Message)
			case want == wantSuccess:
				return nil
			}
		}
	}
}
