//go:build clients

package etcdclients

import (
	"bufio"
	"encoding/json"
	"fmt"
	"net/http"
	"regexp"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/proto/etcdlockpb"
)

// grantedLease matches a lease that the server chose, and the base64 key that contains it.
var grantedLease = regexp.MustCompile(`"lease":"\d{10,}"|"key":"Y[Si][89][^"]+"`)

func TestLockAndElectionByJSON(t *testing.T) {
	known := map[string]string{ // the header of a repeated campaign has the revision of its put
		`election/campaign {"name":"Y2hpZWY=","lease":1,"value":"Yg=="}`: `"revision":"9"},"leader":`,
	}
	compare(t, 0, known, func(endpoint string) string {
		return each(t, "locks.txt", func(path, body string) string {
			resp, err := (&http.Client{Timeout: 10 * time.Second}).Post("http://"+endpoint+"/v3/"+path,
				"application/json", strings.NewReader(body))
			if err != nil {
				t.Fatal(err)
			}
			defer func() { _ = resp.Body.Close() }()
			first, _ := bufio.NewReader(resp.Body).ReadBytes('\n') // an observer never ends
			var value any
			if err := json.Unmarshal(first, &value); err != nil {
				t.Fatalf("%s: %s: %v", path, first, err)
			}
			first, _ = json.Marshal(value) // removes protojson's random whitespace
			return fmt.Sprintf("%s\n%s", resp.Status, grantedLease.ReplaceAll(first, []byte("_")))
		})
	})
}

// Flotilla has its own definitions of these messages, so this also checks their field numbers.
func TestLockAndElectionByGRPC(t *testing.T) {
	const lock, election = "/v3lockpb.Lock/", "/v3electionpb.Election/"
	compare(t, 0, nil, func(endpoint string) string {
		conn, name := dial(t, endpoint), []byte("job")
		var out strings.Builder
		do := func(method string, req, resp proto.Message) {
			err := conn.Invoke(t.Context(), method, req, resp)
			fmt.Fprintf(&out, "$ %s\n%s %v\n", method, format(resp), err)
		}
		do(pb.Lease_LeaseGrant_FullMethodName, &pb.LeaseGrantRequest{ID: 7, TTL: 600},
			&pb.LeaseGrantResponse{})
		held, won := &etcdlockpb.LockResponse{}, &etcdlockpb.CampaignResponse{}
		do(lock+"Lock", &etcdlockpb.LockRequest{Name: name, Lease: 8}, &etcdlockpb.LockResponse{})
		do(lock+"Lock", &etcdlockpb.LockRequest{Name: name, Lease: 7}, held)
		do(lock+"Unlock", &etcdlockpb.UnlockRequest{Key: held.Key}, &etcdlockpb.HeaderResponse{})
		do(election+"Campaign", &etcdlockpb.CampaignRequest{Name: name, Lease: 7, Value: []byte("a")}, won)
		do(election+"Proclaim", &etcdlockpb.ProclaimRequest{Leader: won.Leader, Value: []byte("b")},
			&etcdlockpb.HeaderResponse{})
		do(election+"Leader", &etcdlockpb.LeaderRequest{Name: name}, &etcdlockpb.LeaderResponse{})
		do(election+"Resign", &etcdlockpb.ResignRequest{Leader: won.Leader}, &etcdlockpb.HeaderResponse{})
		do(election+"Leader", &etcdlockpb.LeaderRequest{Name: name}, &etcdlockpb.LeaderResponse{})
		return out.String()
	})
}
