// Package authmatrix makes every call of the etcd API as each of several users, and records who may
// do what. Package etcdclients compares the responses with those of etcd. The outcomes that etcd
// gives are also stored here, so that package server can check them without it.
package authmatrix

import (
	"bufio"
	"bytes"
	"context"
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/flotilla-kv/flotilla/proto/etcdlockpb"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// EtcdOutcomes is Result.Outcomes for etcd 3.7 over gRPC.
//
//go:embed testdata/etcd.txt
//lint:allow package-var an embedded file
var EtcdOutcomes string

// foreign matches the keys and values that only root may learn.
var foreign = regexp.MustCompile(`hidden|classified`)

// users returns the callers. "anonymous" has no token, and "forged" an invalid one.
func users() []string {
	return []string{"anonymous", "forged", "idle", "reader", "writer", "owner", "root"}
}

// Result holds what a store has answered.
type Result struct {
	// Outcomes has a line for each request, with a word for each user.
	Outcomes string
	// Transcript has a step for each call, which starts with "$ ", and holds the response.
	Transcript string
}

// Run runs the matrix against an empty store without TLS. With useJSON, the calls that the gateway
// serves go through it. The test fails if a response reveals a foreign key.
func Run(t *testing.T, endpoint string, useJSON bool) Result {
	t.Helper()
	conn, err := grpc.NewClient(endpoint, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = conn.Close() }()
	c := &caller{t: t, conn: conn, endpoint: endpoint, tokens: map[string]string{"forged": "a.1"}}
	var outcomes, transcript strings.Builder
	record := func(user, line string) string {
		text, err := c.call(user, line, useJSON)
		if user != "root" && foreign.MatchString(fmt.Sprint(text, err)) {
			t.Errorf("%s as %s reveals a foreign key: %s %v", line, user, text, err)
		}
		fmt.Fprintf(&transcript, "$ %s as %s\n%s %v\n", line, user, text, err)
		return outcome(text, err)
	}
	for line := range strings.SplitSeq(setup, "\n") {
		fmt.Fprintf(&outcomes, "%s: %s\n", line, record("anonymous", line))
	}
	c.logIn()
	c.reset(true)
	fmt.Fprintf(&outcomes, "users: %s\n", strings.Join(users(), " "))
	for _, line := range Requests() {
		fmt.Fprintf(&outcomes, "%s:", line)
		for _, user := range users() {
			if user == "root" && managesMembers.MatchString(line) {
				continue // etcd would execute it
			}
			word := record(user, line)
			fmt.Fprintf(&outcomes, " %s", word)
			if word == "ok" && changesKeys.MatchString(line) {
				c.reset(strings.HasPrefix(line, "Lease."))
			}
		}
		outcomes.WriteString("\n")
	}
	return Result{outcomes.String(), transcript.String()}
}

var (
	managesMembers = regexp.MustCompile(`Member(Add|Remove|Update|Promote)|MoveLeader|Downgrade`)
	changesKeys    = regexp.MustCompile(`^KV.(Put|Del|Txn success.request_(put|del))|^Lock|Campaign|LeaseRevoke`)
	// incomparable matches the calls whose successful responses differ between any two stores.
	incomparable = regexp.MustCompile(`^Maintenance|^Cluster|LeaseLeases`)
	// leaseKeys matches the keys of a lease, which etcd lists in the random order of a map.
	leaseKeys    = regexp.MustCompile(`( keys:"[^"]*")+`)
	remainingTTL = regexp.MustCompile(`\bTTL:\d+`)
	cancelReason = regexp.MustCompile(`cancel_reason:"rpc error:code = \w+ desc = (?:etcdserver:)?([^"]*)"`)
)

// outcome summarizes a response in one word.
func outcome(text string, err error) string {
	message := status.Convert(err).Message()
	if m := cancelReason.FindStringSubmatch(text); m != nil {
		message = m[1]
	}
	switch message = strings.TrimPrefix(message, "etcdserver: "); message {
	case "":
		return "ok"
	case "permission denied":
		return "denied"
	case "user name is empty":
		return "no-user"
	case "invalid auth token":
		return "bad-token"
	}
	return strings.ReplaceAll(message, " ", "-")
}

type caller struct {
	t        *testing.T
	conn     *grpc.ClientConn
	endpoint string
	tokens   map[string]string
}

func (c *caller) logIn() {
	for _, user := range users()[2:] {
		r, err := pb.NewAuthClient(c.conn).Authenticate(c.t.Context(),
			&pb.AuthenticateRequest{Name: user, Password: user})
		if err != nil {
			c.t.Fatalf("%s logs in: %v", user, err)
		}
		c.tokens[user] = r.Token
	}
}

// reset restores the keys, and with withLeases also the leases.
func (c *caller) reset(withLeases bool) {
	for id := 1; withLeases && id <= leases; id++ {
		// A failure shows below, unless it is that the lease exists.
		_, _ = c.call("root", fmt.Sprintf("Lease.LeaseGrant ID:%d TTL:3600", id), false)
	}
	for _, line := range []string{`KV.DeleteRange key:"\000" range_end:"\000"`, "KV.Txn " + seed} {
		if _, err := c.call("root", line, false); err != nil {
			c.t.Fatalf("%s: %v", line, err)
		}
	}
}

// Method is a call of the etcd API.
type Method struct {
	Name              string // such as KV.Put
	Request, Response protoreflect.MessageDescriptor
}

// Parse returns the method and the request of a line of Requests.
func Parse(t *testing.T, line string) (Method, proto.Message) {
	t.Helper()
	name, text, _ := strings.Cut(line, " ")
	m := Method{Name: name}
	if service, method, _ := strings.Cut(name, "."); service == "Lock" || service == "Election" {
		messages := etcdlockpb.File_proto_etcdlockpb_lock_proto.Messages()
		method = strings.Replace(method, "Observe", "Leader", 1)
		m.Request = messages.ByName(protoreflect.Name(method + "Request"))
		if m.Response = messages.ByName(protoreflect.Name(method + "Response")); m.Response == nil {
			m.Response = messages.ByName("HeaderResponse")
		}
	} else {
		full := protoreflect.FullName("etcdserverpb." + name)
		found, err := protoregistry.GlobalFiles.FindDescriptorByName(full)
		if err != nil {
			t.Fatalf("%s: %v", line, err)
		}
		d := found.(protoreflect.MethodDescriptor)
		m.Request, m.Response = d.Input(), d.Output()
	}
	request := dynamicpb.NewMessage(m.Request)
	if err := prototext.Unmarshal([]byte(text), request); err != nil {
		t.Fatalf("%s: %v", line, err)
	}
	return m, request
}

func (m Method) grpcName() string {
	service, method, _ := strings.Cut(m.Name, ".")
	switch service {
	case "Lock", "Election":
		return fmt.Sprintf("/v3%spb.%s/%s", strings.ToLower(service), service, method)
	}
	return "/etcdserverpb." + service + "/" + method
}

// jsonPath returns the method's path at the gateway, or "" if the matrix does not use it.
func (m Method) jsonPath() string {
	service, method, _ := strings.Cut(strings.ToLower(m.Name), ".")
	switch {
	case method == "rangestream" || method == "compact":
	case service == "watch":
		return "/v3/watch"
	case service == "kv" || service == "lease" || service == "lock" || service == "election":
		return "/v3/" + service + "/" + strings.TrimPrefix(method, "lease")
	}
	return ""
}

// call returns the first response to a request, without the fields that vary.
func (c *caller) call(user, line string, useJSON bool) (string, error) {
	m, request := Parse(c.t, line)
	ctx, cancel := context.WithTimeout(c.t.Context(), wait.Timeout)
	defer cancel()
	response := dynamicpb.NewMessage(m.Response)
	var err error
	if path := m.jsonPath(); useJSON && path != "" {
		err = c.post(ctx, user, path, request, response)
	} else {
		err = c.invoke(ctx, user, m, request, response)
	}
	if m.Name == "Election.Observe" && status.Code(err) == codes.Unknown {
		switch outcome("", err) {
		case "denied", "no-user", "bad-token": // etcd ends the stream without giving the reason
			err = errEnded
		}
	}
	if err != nil || incomparable.MatchString(line) {
		return "", err
	}
	text := strings.Join(strings.Fields(prototext.MarshalOptions{}.Format(response)), " ")
	text = strings.ReplaceAll(text, ": ", ":")
	text = leaseKeys.ReplaceAllStringFunc(text, func(keys string) string {
		return " " + strings.Join(slices.Sorted(strings.FieldsSeq(keys)), " ")
	})
	return remainingTTL.ReplaceAllString(text, "TTL:_"), nil
}

func (c *caller) invoke(
	ctx context.Context, user string, m Method, request, response proto.Message,
) error {
	if token, ok := c.tokens[user]; ok {
		ctx = metadata.AppendToOutgoingContext(ctx, "token", token)
	}
	both := &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}
	stream, err := c.conn.NewStream(ctx, both, m.grpcName())
	if err != nil {
		return err
	}
	_ = stream.SendMsg(request) // the response carries any error
	_ = stream.CloseSend()
	if err = stream.RecvMsg(response); errors.Is(err, io.EOF) {
		return errEnded
	}
	return err
}

var errEnded = errors.New("ended")

func (c *caller) post(
	ctx context.Context, user, path string, request, response proto.Message,
) error {
	body, err := protojson.Marshal(request)
	if err != nil {
		return err
	}
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+c.endpoint+path,
		bytes.NewReader(body))
	if err != nil {
		return err
	}
	if token, ok := c.tokens[user]; ok {
		r.Header.Set("Authorization", token)
	}
	resp, err := http.DefaultClient.Do(r)
	if err != nil {
		return err
	}
	defer func() { _ = resp.Body.Close() }()
	if body, _ = bufio.NewReader(resp.Body).ReadBytes('\n'); len(body) == 0 { // a watch never ends
		return errEnded
	}
	type failure struct {
		Code    codes.Code
		Message string
	}
	var envelope struct {
		failure
		Result, Error json.RawMessage // of a stream
	}
	if err := json.Unmarshal(body, &envelope); err != nil {
		return fmt.Errorf("%s: %w", body, err)
	}
	_ = json.Unmarshal(envelope.Error, &envelope.failure) // usually absent
	if envelope.Code != codes.OK {
		return status.Error(envelope.Code, envelope.Message)
	}
	if envelope.Result != nil {
		body = envelope.Result
	}
	return protojson.Unmarshal(body, response)
}
