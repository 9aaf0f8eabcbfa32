package s3

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"regexp"
	"time"

	"github.com/minio/minio-go/v7"

	"github.com/flotilla-kv/flotilla/backup/target"
)

// The retry policy of all requests. The client library's own is turned off, because it waits a
// minute for a lost response, but only seconds for a store that is throttling or restarting.
const (
	// An attempt ends after firstTimeout without progress. That doubles after each timeout, so that
	// a store that is merely slow gets the time that it needs.
	firstTimeout, maxTimeout = 10 * time.Second, time.Minute
	firstBackoff, maxBackoff = 100 * time.Millisecond, 4 * time.Second
	// retryFor is how long a request is retried. Until the store has responded once, the limit is
	// connectFor: no work is lost yet, and the likely cause is a wrong endpoint.
	retryFor, connectFor = 5 * time.Minute, 30 * time.Second
)

// retry calls try until it succeeds, fails permanently or runs out of time. Every request is safe
// to repeat, because a put stores the same bytes again.
func (b *Bucket) retry(ctx context.Context, try func(context.Context, *minio.Core) error) error {
	began := time.Now() //lint:allow clock real network requests
	timeout, backoff := firstTimeout, firstBackoff
	var last error
	corrections, expiries := 0, 0
	for {
		err := try(context.WithValue(ctx, timeoutKey{}, timeout), b.core.Load())
		switch {
		case err == nil || errors.Is(err, target.ErrNotFound) || errors.Is(err, target.ErrTooLarge):
			return err
		case ctx.Err() != nil && last != nil:
			return interrupted(ctx, last)
		case ctx.Err() != nil:
			return b.explain(context.Cause(ctx))
		case corrections < maxCorrections && b.correct(err):
			corrections++
			continue
		case expiries < maxExpiries && tokenExpired(err):
			expiries++
			b.credentials.Expire()
		case !transient(err):
			return b.explain(err)
		case errors.Is(err, errStalled):
			timeout = min(2*timeout, maxTimeout)
		}
		err = b.explain(err)
		//lint:allow clock real network requests
		switch elapsed := time.Since(began).Round(time.Second); {
		case elapsed >= retryFor:
			return fmt.Errorf("%w; gave up after %v", err, elapsed)
		case elapsed >= connectFor && !b.transport.reached.Load():
			return fmt.Errorf("%w; gave up after %v: check the endpoint and the credentials, and that the store is running", err, elapsed)
		}
		last = err
		target.ReportRetry(ctx, err)
		pause := backoff/2 + rand.N(backoff/2) //lint:allow random spreads out throttled requests
		backoff = min(2*backoff, maxBackoff)
		select {
		case <-time.After(pause): //lint:allow clock real network requests
		case <-ctx.Done():
			return interrupted(ctx, last)
		}
	}
}

func interrupted(ctx context.Context, last error) error {
	return fmt.Errorf("%v; stopped retrying: %w", last, context.Cause(ctx))
}

// maxCorrections limits the immediate retries with other credentials or another region.
const maxCorrections = 2

// maxExpiries limits the further retries with an expired token, which another process may be about
// to replace. With backoff, they take about ten seconds.
const maxExpiries = 8

func tokenExpired(err error) bool {
	code := minio.ToErrorResponse(err).Code
	return code == "ExpiredToken" || code == "ExpiredTokenException"
}

// correct discards the credentials or the region if the store has rejected them, and reports
// whether the next attempt may use different ones.
func (b *Bucket) correct(err error) bool {
	switch r := minio.ToErrorResponse(err); r.Code {
	case "ExpiredToken", "InvalidToken", "InvalidAccessKeyId":
		b.credentials.Expire()
		return true
	case minio.AuthorizationHeaderMalformed, minio.InvalidRegion, "PermanentRedirect",
		"IllegalLocationConstraintException":
		if b.anyRegion != nil {
			b.core.Store(b.anyRegion)
		}
		return true
	default:
		// Without a configured region, the library adopts the one that the response names.
		return r.Code == minio.AccessDenied && r.Region != ""
	}
}

// transientCode matches the error codes that are retried with any status. Stores spell them in many
// ways, such as ThrottlingException, RequestThrottled and SlowDownRead.
var transientCode = regexp.MustCompile(`Throttl|SlowDown|TooManyRequests|(Request|Rate|Qps|Bandwidth)LimitExceeded|ThroughputExceeded|` +
	`RequestTimeout|RequestError|Internal(Server)?(Error|Failure)|ServiceUnavailable|ServerBusy|` +
	`OperationAborted|ConditionalRequestConflict|PriorRequestNotComplete|` +
	`IncompleteBody|BadDigest|XAmzContentSHA256Mismatch`)

// transient reports whether an error may end without a change of settings.
func transient(err error) bool {
	r, responded := errors.AsType[minio.ErrorResponse](err)
	if !responded {
		_, untrusted := errors.AsType[*tls.CertificateVerificationError](err)
		return !untrusted && !errors.Is(err, http.ErrSchemeMismatch) &&
			!errors.Is(err, errUnordered)
	}
	if transientCode.MatchString(r.Code) {
		return true
	}
	switch r.StatusCode {
	case http.StatusRequestTimeout, http.StatusTooManyRequests, 499: // nginx: client closed request
		return true
	case http.StatusNotFound:
		return !fromStore(r)
	case http.StatusNotImplemented, http.StatusInsufficientStorage:
		return false
	}
	return r.StatusCode >= http.StatusInternalServerError
}

// fromStore reports whether a response had an S3 error document. The library invents the codes
// NoSuchKey and NoSuchBucket for any other 404, such as that of a proxy without a backend.
func fromStore(r minio.ErrorResponse) bool { return r.XMLName.Local != "" }

// explain adds the store's address to an error, and a remedy if one is known.
func (b *Bucket) explain(err error) error {
	r, remedy := minio.ToErrorResponse(err), ""
	if r.StatusCode == http.StatusNotFound && !fromStore(r) {
		r, err = minio.ErrorResponse{}, fmt.Errorf("404 Not Found: %w", errNotS3)
	}
	switch r.Code {
	case minio.NoSuchBucket:
		remedy = "; create the bucket first"
	case "InvalidAccessKeyId", "SignatureDoesNotMatch", "ExpiredToken", "ExpiredTokenException":
		remedy = "; check the S3 credentials"
	case minio.AccessDenied:
		remedy = "; a backup needs permission to list the bucket, and to get, put and delete objects"
	case minio.AuthorizationHeaderMalformed, minio.InvalidRegion, "PermanentRedirect":
		remedy = "; check --s3-region"
	case "PathStyleDomainForbidden", "SecondLevelDomainForbidden", "VirtualHostDomainRequired":
		remedy = "; pass --s3-addressing virtual"
	}
	if _, untrusted := errors.AsType[*tls.CertificateVerificationError](err); untrusted {
		remedy = "; if the store has a private CA, set AWS_CA_BUNDLE to its certificate file"
	}
	return fmt.Errorf("bucket %s at %s: %w%s",
		b.bucket, b.core.Load().EndpointURL().Host, err, remedy)
}
