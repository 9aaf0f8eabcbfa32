package server

import (
	"bufio"
	"context"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"
	"time"
)

func TestTheCommandLineShowsNoToken(t *testing.T) {
	t.Parallel()
	got := withoutTokens([]string{"start", "--join-token", "secret", "--join-token=secret", "--join-token"})
	want := []string{"start", "--join-token", "(hidden)", "--join-token=(hidden)", "--join-token"}
	if !slices.Equal(got, want) {
		t.Errorf("%q", got)
	}
}

// A node whose metrics are scraped does not listen on loopback, but must still give profiles.
func TestProfilesAreForTheOwnMachineAtAnyAddress(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		from, to string
		want     int
	}{
		{"127.0.0.1", "127.0.0.1", http.StatusOK},
		{"::1", "::1", http.StatusOK},
		{"10.0.0.1", "10.0.0.1", http.StatusOK},
		{"fd00::1", "fd00::1", http.StatusOK},
		{"10.0.0.2", "10.0.0.1", http.StatusForbidden},
		{"fd00::2", "fd00::1", http.StatusForbidden},
		{"unknown", "unknown", http.StatusForbidden},
	} {
		ctx := context.WithValue(t.Context(), http.LocalAddrContextKey, &net.TCPAddr{IP: net.ParseIP(c.to)})
		request, response := httptest.NewRequestWithContext(ctx, "GET", "/", nil), httptest.NewRecorder()
		request.RemoteAddr = net.JoinHostPort(c.from, "40000")
		localOnly(func(http.ResponseWriter, *http.Request) {})(response, request)
		if response.Code != c.want {
			t.Errorf("from %s to %s: status %d, want %d", c.from, c.to, response.Code, c.want)
		}
	}
}

// The HTTP port allows few connections, so a client that stalls mid-request must be disconnected.
func TestAnIncompleteHTTPRequestTimesOut(t *testing.T) {
	t.Parallel()
	srv := httptest.NewServer(withDeadline(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintln(w, "ok")
	}), 50*time.Millisecond))
	defer srv.Close()
	conn, err := net.Dial("tcp", srv.Listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	fmt.Fprint(conn, "GET /metrics HTTP/1.1\r\nHost: x\r\nContent-Length: 10\r\n\r\n")
	_ = conn.SetReadDeadline(time.Now().Add(time.Minute))
	all := bufio.NewReader(conn)
	for err == nil {
		_, err = all.ReadString('\n')
	}
	if e, ok := err.(net.Error); ok && e.Timeout() {
		t.Error("the connection stays open")
	}
}
