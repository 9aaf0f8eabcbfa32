package webguard

import (
	"net/http"
	"strings"
	"testing"
)

func TestAHostMaySelectAKeyspaceUnlessAnyoneCanRegisterIt(t *testing.T) {
	t.Parallel()
	for host, allowed := range map[string]bool{
		"orders.keyspace:2379": true, "Orders.Keyspace.localhost.": true, "orders.keyspace.db.example": true,
		"orders.keyspace.page.example": false, "orders.keyspace.dev": false,
		"orders.keyspace.localhost.page.example": false, "a.keyspace.b.keyspace.page.example": false,
	} {
		err := Check(&http.Request{Host: host, RemoteAddr: "127.0.0.1:1"}, []string{"db.example", "dev"})
		// Plain localhost would select the default keyspace.
		if err == nil != allowed || err != nil && !strings.Contains(err.Error(), "use NAME.keyspace") {
			t.Errorf("%s: %v", host, err)
		}
	}
}
