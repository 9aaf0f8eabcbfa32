//go:build clients

package etcdclients

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	_ "go.etcd.io/etcd/api/v3/etcdserverpb" // requests are found by their names
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	_ "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"
)

// repeated matches <3*ab>, which expands to ababab.
var repeated = regexp.MustCompile(`<(\d+)\*([^>]*)>`)

// each builds a transcript by calling do with the first word and the rest of each line of a file.
func each(t *testing.T, file string, do func(word, rest string) string) string {
	t.Helper()
	text, err := os.ReadFile("testdata/" + file)
	if err != nil {
		t.Fatal(err)
	}
	var out strings.Builder
	for line := range strings.Lines(string(text)) {
		if line = strings.TrimSpace(line); line == "" || line[0] == '#' {
			continue
		}
		word, rest, _ := strings.Cut(line, " ")
		rest = repeated.ReplaceAllStringFunc(rest, func(s string) string {
			parts := repeated.FindStringSubmatch(s)
			n, _ := strconv.Atoi(parts[1])
			return strings.Repeat(parts[2], n)
		})
		fmt.Fprintf(&out, "$ %s\n%s\n", line, do(word, rest))
	}
	return out.String()
}

func dial(t *testing.T, endpoint string) *grpc.ClientConn {
	t.Helper()
	conn, err := grpc.NewClient(endpoint, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// silence is the idle time after which a stream is considered complete.
const silence = 700 * time.Millisecond

// call sends text-format requests, separated by ";", and returns all responses.
func call(t *testing.T, conn *grpc.ClientConn, name, requests string) string {
	t.Helper()
	if strings.Count(name, ".") == 1 {
		name = "etcdserverpb." + name
	}
	found, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(name))
	if err != nil {
		t.Fatalf("%s: %v", name, err)
	}
	method := found.(protoreflect.MethodDescriptor)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: true},
		fmt.Sprintf("/%s/%s", method.Parent().FullName(), method.Name()))
	if err != nil {
		t.Fatalf("before %s %.200s: %v", name, requests, err)
	}
	for request := range strings.SplitSeq(requests, ";") {
		m := dynamicpb.NewMessage(method.Input())
		if err := prototext.Unmarshal([]byte(request), m); err != nil {
			t.Fatalf("%.200s: %v", request, err)
		}
		_ = stream.SendMsg(m) // the response carries any error
	}
	_ = stream.CloseSend()
	var out strings.Builder
	for {
		m := dynamicpb.NewMessage(method.Output())
		if err := stream.RecvMsg(m); errors.Is(err, io.EOF) || ctx.Err() != nil {
			return out.String()
		} else if err != nil {
			return out.String() + err.Error()
		}
		out.WriteString(format(m) + "\n")
		if method.Name() == "Watch" {
			defer time.AfterFunc(silence, cancel).Stop()
		}
	}
}

func format(m proto.Message) string {
	return strings.Join(strings.Fields(prototext.MarshalOptions{}.Format(m)), " ")
}

// Clients compare error codes and messages, so invalid and unusual requests must get the same
// responses as from etcd.
func TestOddRequests(t *testing.T) {
	const tooLarge, leased = "request is too large", "lease:-1"
	known := map[string]string{
		`KV.Put key:"large" value:"<2200000*x>"`:                   tooLarge,
		`KV.Txn compare{key:"a" target:VALUE value:"<1573000*x>"}`: tooLarge,
		`KV.Range key:"leased" keys_only:true` + "\n":              leased,
		`KV.Txn success{request_range{key:"leased" keys_only:true`: leased,
		"Lease.LeaseLeases":      "leases:{ID:1} leases:{ID:2} leases:{ID:5} leases:{ID:-1}",
		"Maintenance.Defragment": "revision:",
	}
	compare(t, 0, known, func(endpoint string) string {
		conn := dial(t, endpoint)
		return each(t, "requests.txt", func(name, requests string) string {
			return call(t, conn, name, requests)
		})
	})
}

// relative matches <B+3>, which expands to a revision above the base.
var relative = regexp.MustCompile(`<B\+(\d+)>`)

func TestJSON(t *testing.T) {
	compareAtBothRevisions(t, nil, func(t *testing.T, endpoint string, base int64) string {
		return each(t, "http.txt", func(method, rest string) string {
			path, body, _ := strings.Cut(rest, " ")
			body = relative.ReplaceAllStringFunc(body, func(s string) string {
				n, _ := strconv.ParseInt(relative.FindStringSubmatch(s)[1], 10, 64)
				return fmt.Sprint(base + n)
			})
			r, err := http.NewRequest(method, "http://"+endpoint+path, strings.NewReader(body))
			if err != nil {
				t.Fatal(err)
			}
			resp, err := (&http.Client{Timeout: 10 * time.Second}).Do(r)
			if err != nil {
				return err.Error()
			}
			defer func() { _ = resp.Body.Close() }()
			first, _ := bufio.NewReader(resp.Body).ReadBytes('\n') // a watch never ends
			if value := any(nil); json.Unmarshal(first, &value) == nil {
				first, _ = json.Marshal(value) // removes protojson's random whitespace
			}
			return fmt.Sprintf("%s\n%s", resp.Status, first)
		})
	})
}
