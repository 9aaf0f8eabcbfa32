package etcd

import (
	"encoding/json"
	"net/http"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// expectJSONPut puts the key a/1 through the gateway, with one header, and checks the error.
func (p *testPort) expectJSONPut(header, value string, want error) {
	p.t.Helper()
	r, _ := http.NewRequestWithContext(p.ctx, http.MethodPost, "http://"+p.address+"/v3/kv/put",
		strings.NewReader(`{"key":"YS8x"}`))
	r.Header.Set(header, value)
	resp, err := http.DefaultClient.Do(r)
	if err != nil {
		p.t.Fatal(err)
	}
	defer resp.Body.Close()
	var reply struct{ Message string }
	if err := json.NewDecoder(resp.Body).Decode(&reply); err != nil {
		p.t.Fatal(err)
	}
	wantMessage := ""
	if want != nil {
		wantMessage = rpctypes.ErrorDesc(want)
	}
	if reply.Message != wantMessage {
		p.t.Errorf("with the header %s: got error %q, want %q", header, reply.Message, wantMessage)
	}
}

func TestTheGatewayForwardsTheMetadataOfEtcdClients(t *testing.T) {
	t.Parallel()
	p := newTestPort(t)
	addUsers(t, p.s)
	enableAuth(t, p.s)
	token := must(p.s.Authenticate(p.ctx, &pb.AuthenticateRequest{Name: "ann", Password: "ann"}))(t).Token
	for _, header := range []string{"Authorization", "Grpc-Metadata-Authorization", "Grpc-Metadata-Token"} {
		p.expectJSONPut(header, token, nil)
		// If it were ignored, the call would run as the user of the client certificate.
		for _, wrong := range []string{"wrong", "\uFEFF" + token, token + "\tx", "\xff"} {
			p.expectJSONPut(header, wrong, rpctypes.ErrGRPCInvalidAuthToken)
		}
	}

	p = newTestPort(t)
	p.loseLeader()
	p.expectJSONPut("Grpc-Metadata-Hasleader", "true", rpctypes.ErrGRPCNoLeader)
}
