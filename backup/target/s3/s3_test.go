package s3

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
)

// isolate hides the machine's AWS settings, and returns the path of the shared credentials file.
func isolate(t *testing.T) (file string) {
	t.Helper()
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "AWS_") {
			t.Setenv(name, "")
		}
	}
	home := t.TempDir()
	file = filepath.Join(home, "credentials")
	t.Setenv("HOME", home)
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", file)
	return file
}

// serve returns a bucket on a loopback server that calls handle.
func serve(t *testing.T, handle http.HandlerFunc) *Bucket {
	t.Helper()
	isolate(t)
	server := httptest.NewServer(handle)
	t.Cleanup(server.Close)
	t.Setenv("AWS_ACCESS_KEY_ID", "id")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "secret")
	b, err := Open("s3://bucket/p", Config{Endpoint: server.URL, Region: "here"})
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func TestLocations(t *testing.T) {
	for location, want := range map[string]string{
		"s3://acme": "", "s3://acme/": "", "S3://acme/prod": "prod/", "s3://acme//a/b c/": "a/b c/",
	} {
		if bucket, prefix, err := parseURL(location); err != nil || bucket != "acme" || prefix != want {
			t.Errorf("%s is %q and %q: %v", location, bucket, prefix, err)
		}
	}
	for _, location := range []string{
		"s3://", "s3:///prod", "s3://id:secret@acme/prod", "s3://id:se/secret@acme", "s3://acme?key=secret",
		"s3://acme/../other", "s3://localhost:9000/acme",
	} {
		if _, _, err := parseURL(location); err == nil || strings.Contains(err.Error(), "secret") {
			t.Errorf("%s: %v", location, err)
		}
	}
	for _, endpoint := range []string{"ftp://host", "https://id:secret@host", "host/bucket", "http://"} {
		if _, err := parseEndpoint(endpoint); err == nil || strings.Contains(err.Error(), "secret") {
			t.Errorf("%s: %v", endpoint, err)
		}
	}
	if u, err := parseEndpoint("store:9000"); err != nil || u.Scheme != "https" {
		t.Errorf("an endpoint without a scheme is %v: %v", u, err)
	}
}

func TestCredentialSources(t *testing.T) {
	file := isolate(t)
	check := func(want string) {
		t.Helper()
		creds, err := findCredentials(false)
		got := fmt.Sprint(err)
		if err == nil {
			v, _ := creds.GetWithContext(nil)
			got = v.AccessKeyID
		}
		if !strings.HasPrefix(got, want) || strings.Contains(got, "hidden") {
			t.Errorf("got %q, want %q", got, want)
		}
	}
	write := func(text string) {
		t.Helper()
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	check("no S3 credentials")
	write("[default]\nhidden\n")
	check("no S3 credentials")
	write("[default]\naws_access_key_id=file\naws_secret_access_key=hidden\n[other]\naws_access_key_id=other\naws_secret_access_key=hidden\n")
	check("file")
	t.Setenv("AWS_PROFILE", "other")
	check("other")
	t.Setenv("AWS_ACCESS_KEY_ID", "environment")
	check("incomplete S3 credentials")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "hidden")
	check("environment")
}

func page(w http.ResponseWriter, truncated bool, keys ...string) {
	fmt.Fprintf(w, "<ListBucketResult><IsTruncated>%v</IsTruncated><NextContinuationToken>t</NextContinuationToken>", truncated)
	for _, key := range keys {
		fmt.Fprintf(w, "<Contents><Key>%s</Key><Size>1</Size></Contents>", key)
	}
	fmt.Fprint(w, "</ListBucketResult>")
}

// Pruning deletes what a listing of manifests does not mention, so a short one must be an error.
func TestListingCancelledBetweenPagesFails(t *testing.T) {
	b := serve(t, func(w http.ResponseWriter, _ *http.Request) { page(w, true, "p/a") })
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var last error
	for _, last = range b.List(ctx, "", "") {
		cancel()
	}
	if !errors.Is(last, context.Canceled) {
		t.Errorf("the listing ended with %v", last)
	}
}

func TestUnorderedListingFails(t *testing.T) {
	b := serve(t, func(w http.ResponseWriter, _ *http.Request) { page(w, false, "p/", "p/b", "p/a") })
	var got []string
	for e, err := range b.List(t.Context(), "", "") {
		got = append(got, fmt.Sprint(e.Name, " ", err != nil))
	}
	if strings.Join(got, ",") != " true" {
		t.Errorf("the listing is %q", got)
	}
}

func TestInterruptedDownloadIsRepeated(t *testing.T) {
	var requests atomic.Int32
	b := serve(t, func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Last-Modified", "Sun, 03 Jan 2027 09:10:00 GMT")
		w.Header().Set("Content-Length", "5")
		fmt.Fprint(w, "whole"[:min(3*requests.Add(1), 5)])
	})
	if data, err := b.Get(t.Context(), "a", 5); err != nil || string(data) != "whole" {
		t.Errorf("got %q: %v", data, err)
	}
}
