package s3

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/backup/target/targettest"
)

// responder stands in for the network, so that tests run on a fake clock and contact nothing.
type responder func(*http.Request) (*http.Response, error)

func (f responder) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }

func respond(status int, body string) responder {
	return func(*http.Request) (*http.Response, error) {
		w := httptest.NewRecorder()
		w.Header().Set("Last-Modified", "Sun, 03 Jan 2027 09:10:00 GMT")
		w.Header().Set("Content-Type", http.DetectContentType([]byte(body)))
		w.WriteHeader(status)
		fmt.Fprint(w, body)
		return w.Result(), nil
	}
}

func stored(r *http.Request) (*http.Response, error) {
	resp, err := respond(200, "")(r)
	resp.Header.Set("ETag", `"0"`)
	return resp, err
}

func reject(status int, code string) responder {
	return respond(status, "<Error><Code>"+code+"</Code></Error>")
}

func refuse(*http.Request) (*http.Response, error) { return nil, syscall.ECONNREFUSED }

// strictStore lists two objects per page, and rejects start-after with a continuation token.
func strictStore(objects map[string]string) responder {
	return func(r *http.Request) (*http.Response, error) {
		key, query := strings.TrimPrefix(r.URL.Path, "/bucket/"), r.URL.Query()
		value, exists := objects[key]
		switch {
		case query.Has("start-after") && query.Has("continuation-token"):
			return reject(400, "InvalidArgument")(r)
		case key == "":
			keys := slices.DeleteFunc(slices.Sorted(maps.Keys(objects)), func(k string) bool {
				return k <= query.Get("start-after") || !strings.HasPrefix(k, query.Get("prefix"))
			})
			w := httptest.NewRecorder()
			page(w, len(keys) > 2, keys[:min(2, len(keys))]...)
			return w.Result(), nil
		case r.Method == http.MethodPut:
			data, _ := io.ReadAll(r.Body)
			objects[key] = string(data)
			return stored(r)
		case r.Method == http.MethodDelete:
			delete(objects, key)
			return respond(204, "")(r)
		case !exists:
			return reject(404, "NoSuchKey")(r)
		}
		return respond(200, value)(r)
	}
}

// simulate runs a test on a fake clock. The test must set the bucket's transport.
func simulate(t *testing.T, name string, test func(*testing.T, *Bucket)) {
	t.Run(name, func(t *testing.T) {
		b := serve(t, http.NotFound)
		synctest.Test(t, func(t *testing.T) { test(t, b) })
	})
}

func TestEveryRequestOutlastsAnOutage(t *testing.T) {
	for name, fault := range map[string]responder{
		"throttled": reject(503, "SlowDown"), "rate limited": respond(429, "later"),
		"bad gateway": respond(502, "<html></html>"), "404 of a proxy": respond(404, "404 page not found"),
		"maintenance page": respond(200, "<html>Back soon</html>"), "down": refuse,
		"empty 200 of a proxy": func(r *http.Request) (*http.Response, error) {
			if r.Method != http.MethodPut {
				return refuse(r)
			}
			return respond(200, "")(r)
		},
		"silent": func(r *http.Request) (*http.Response, error) {
			<-r.Context().Done()
			return nil, r.Context().Err()
		},
	} {
		simulate(t, name, func(t *testing.T, b *Bucket) {
			store := strictStore(map[string]string{"p/a": "1", "p/b": "2", "p/c": "3", "p/d": "4", "p/e": "5"})
			// Each successful request is followed by an outage.
			var until time.Time
			b.transport.base = responder(func(r *http.Request) (*http.Response, error) {
				if time.Now().Before(until) {
					return fault(r)
				}
				if r.URL.Query().Get("prefix") <= "p/" {
					until = time.Now().Add(3 * time.Minute)
				}
				return store(r)
			})
			retries := 0
			ctx := target.OnRetry(t.Context(), func(error) { retries++ })
			err := errors.Join(b.Put(ctx, "f", []byte("6")), b.Put(ctx, "g", []byte("7")), b.Delete(ctx, "c"))
			if err != nil || retries == 0 {
				t.Fatalf("after %d reported retries: %v", retries, err)
			}
			if data, err := b.Get(ctx, "g", 100); string(data) != "7" {
				t.Errorf("got %q: %v", data, err)
			}
			if got := strings.Join(targettest.Names(t, b, "", "a"), ""); got != "bdefg" {
				t.Errorf("listed %q", got)
			}
		})
	}
}

// The list includes every code that the client library would retry.
func TestTransientCodesAreRetriedWithAnyStatus(t *testing.T) {
	for code := range strings.FieldsSeq(`RequestError RequestTimeout Throttling ThrottlingException
		RequestLimitExceeded RequestThrottled InternalError ExpiredToken ExpiredTokenException SlowDown
		SlowDownWrite SlowDownRead TooManyRequestsException BandwidthLimitExceeded ServiceUnavailable`) {
		simulate(t, code, func(t *testing.T, b *Bucket) {
			store, requests := strictStore(map[string]string{}), 0
			b.transport.base = responder(func(r *http.Request) (*http.Response, error) {
				requests++
				if requests%8 != 0 {
					return reject([]int{400, 403}[requests%2], code)(r)
				}
				return store(r)
			})
			put := b.Put(t.Context(), "a", []byte("1"))
			_, get := b.Get(t.Context(), "a", 1)
			names := targettest.Names(t, b, "", "")
			if err := errors.Join(put, get, b.Delete(t.Context(), "a")); err != nil || len(names) != 1 {
				t.Errorf("listed %q: %v", names, err)
			}
		})
	}
}

func TestRetriesEnd(t *testing.T) {
	for want, c := range map[string]struct {
		fault responder
		after time.Duration
	}{
		"gave up":             {reject(500, "InternalError"), retryFor},
		"check the endpoint":  {refuse, connectFor},
		"not from an S3":      {respond(404, "not here"), connectFor},
		"check the S3 cred":   {reject(403, "InvalidAccessKeyId"), 0},
		"S3 credentials":      {reject(400, "ExpiredToken"), 11 * time.Second},
		"needs permission":    {reject(403, "AccessDenied"), 0},
		"create the bucket":   {reject(404, "NoSuchBucket"), 0},
		"InsufficientStorage": {reject(507, "InsufficientStorage"), 0},
	} {
		simulate(t, want, func(t *testing.T, b *Bucket) {
			b.transport.base = c.fault
			began := time.Now()
			_, err := b.Get(t.Context(), "a", 1)
			if took := time.Since(began); !strings.Contains(fmt.Sprint(err), want) ||
				errors.Is(err, target.ErrNotFound) || (took-c.after).Abs() > 2*maxBackoff {
				t.Errorf("after %v: %v", took, err)
			}
		})
	}
}

func TestSlowStoreGetsMoreTime(t *testing.T) {
	simulate(t, "get", func(t *testing.T, b *Bucket) {
		b.transport.base = responder(func(r *http.Request) (*http.Response, error) {
			ctx, cancel := context.WithTimeout(r.Context(), firstTimeout*3/2)
			defer cancel()
			if <-ctx.Done(); r.Context().Err() != nil {
				return nil, r.Context().Err()
			}
			return respond(200, "1")(r)
		})
		if _, err := b.Get(t.Context(), "a", 1); err != nil {
			t.Error(err)
		}
	})
}

func TestListingDecidesWhetherAnObjectIsMissing(t *testing.T) {
	for name, c := range map[string]struct {
		get           responder
		listedMissing bool
	}{
		"store": {reject(404, "NoSuchKey"), true}, "proxy": {respond(404, "not here"), false},
		"policy for a prefix": {reject(403, "AccessDenied"), false},
	} {
		simulate(t, name, func(t *testing.T, b *Bucket) {
			b.transport.base = responder(func(r *http.Request) (*http.Response, error) {
				if r.URL.Query().Has("list-type") {
					return strictStore(map[string]string{"p/ab": ""})(r)
				}
				return c.get(r)
			})
			for object, missing := range map[string]bool{"a": true, "ab": c.listedMissing} {
				if _, err := b.Get(t.Context(), object, 1); errors.Is(err, target.ErrNotFound) != missing {
					t.Errorf("%s: %v", object, err)
				}
			}
		})
	}
}
