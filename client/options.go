package client

import (
	"errors"
	"os"
	"time"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/internal/endpoints"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Version is the timestamp at which a value was written. Later versions of a key are greater. 0
// means no version.
type Version uint64

// Time returns when the version was written, by the clocks of the cluster.
func (v Version) Time() time.Time { return time.UnixMilli(hlc.Timestamp(v).Wall()) }

// options are the options of Open.
type options struct {
	dial           []grpc.DialOption
	openTimeout    time.Duration
	attemptTimeout time.Duration
	pingAfter      time.Duration
	fault          error // of an option
	certified      bool  // by WithCertificate or WithToken
}

// fromEnvironment fills in what no option has said. Dial options of the caller count more.
func (o *options) fromEnvironment() {
	token, dir := os.Getenv("FLOTILLA_TOKEN"), os.Getenv("FLOTILLA_CERTS")
	if o.certified || token == "" && dir == "" {
		return
	}
	given := o.dial
	o.dial = nil
	if token != "" {
		WithToken(token)(o)
	} else {
		WithCertificate(dir, os.Getenv("FLOTILLA_USER"))(o)
	}
	o.dial = append(o.dial, given...)
}

// DefaultOpenTimeout is the timeout of Open if its context has no deadline.
const DefaultOpenTimeout = 10 * time.Second

// Option configures a client; see Open.
type Option func(*options)

// WithDialOptions adds grpc options, for example credentials, or a stats handler for tracing.
// Without credentials, connections are not encrypted.
func WithDialOptions(opts ...grpc.DialOption) Option {
	return func(o *options) { o.dial = append(o.dial, opts...) }
}

// WithCertificate connects by TLS, with the certificate of a user: the files ca.crt,
// client.USER.crt and client.USER.key of a directory, as "flotilla cert client" writes them. An
// empty user means the only one of the directory. The files are read again when they change.
// Without this option Open takes the directory from the environment variable FLOTILLA_CERTS, and
// the user from FLOTILLA_USER, if they are set.
func WithCertificate(dir, user string) Option {
	return func(o *options) {
		o.certified = true
		id, err := certs.LoadClient(dir, user)
		if err != nil {
			o.fault = err
			return
		}
		o.dial = append(o.dial, grpc.WithTransportCredentials(id.Credentials(false, nil)))
	}
}

// WithToken connects by TLS and shows the token of a user, which "flotilla access token" makes. The
// client needs no file: the token also says by which authority it knows the nodes. Without this
// option and WithCertificate, Open takes it from the environment variable FLOTILLA_TOKEN.
func WithToken(token string) Option {
	return func(o *options) {
		o.certified = true
		t, err := certs.ParseToken(token)
		if err == nil && t.ForJoin() {
			err = errors.New("this token is for a new node, not for a user")
		}
		if err != nil {
			o.fault = err
			return
		}
		o.dial = append(o.dial, grpc.WithTransportCredentials(t.Credentials()),
			grpc.WithPerRPCCredentials(t.Caller()))
	}
}

// besideEndpoints takes the certificate that lies beside the file with the endpoints, if nothing
// else says how to connect.
func besideEndpoints(source string) Option {
	return func(o *options) {
		dir := endpoints.Certs("", source)
		if o.certified || dir == "" || os.Getenv("FLOTILLA_TOKEN") != "" {
			return
		}
		given := o.dial
		o.dial = nil
		WithCertificate(dir, os.Getenv("FLOTILLA_USER"))(o)
		o.dial = append(o.dial, given...)
	}
}

// WithOpenTimeout sets how long Open waits for an endpoint to answer, in addition to the deadline
// of its context. The default is 10 s if the context has no deadline.
func WithOpenTimeout(d time.Duration) Option {
	return func(o *options) { o.openTimeout = d }
}

// WithAttemptTimeout sets how long the client waits for the answer of a live node before it tries
// the request at another node. The default is 2 s.
func WithAttemptTimeout(d time.Duration) Option {
	return func(o *options) { o.attemptTimeout = d }
}

// WithPingAfter sets how long a node that owes an answer may be silent before the client pings it.
// After the same time again (or two round trips, if that is longer) the client also asks other
// nodes. The default is 100 ms.
func WithPingAfter(d time.Duration) Option {
	return func(o *options) { o.pingAfter = d }
}

// GetOption is an option of Get.
type GetOption interface{ applyGet(*moment) }

// ScanOption is an option of Scan.
type ScanOption interface{ applyScan(*scan) }

// ReadOption is an option of Get and Scan.
type ReadOption interface {
	GetOption
	ScanOption
}

type scanOption func(*scan)

func (f scanOption) applyScan(s *scan) { f(s) }

// WithLimit ends a scan after n rows; 0 or less means no limit.
func WithLimit(n int) ScanOption {
	return scanOption(func(s *scan) { s.limit = max(n, 0) })
}

// Reverse scans in descending order, from end to start.
func Reverse() ScanOption {
	return scanOption(func(s *scan) { s.flags |= kv.FlagReverse })
}

// KeysOnly scans keys without their values.
func KeysOnly() ScanOption {
	return scanOption(func(s *scan) { s.flags |= kv.FlagKeysOnly })
}

// WithPageTimeout sets how long the cluster may take for each page of rows. Unlike the deadline of
// the context, it does not include the time that the body of the loop takes.
func WithPageTimeout(d time.Duration) ScanOption {
	return scanOption(func(s *scan) { s.patience = d })
}

// ReportSnapshot stores the version of the scan's snapshot in *v before the first row is yielded.
// Pass it to AtVersion to read other keys from the same snapshot.
func ReportSnapshot(v *Version) ScanOption {
	return scanOption(func(s *scan) { s.snapshot = v })
}

// CompareOption sets the condition of a CompareAndSwap or of a write in an atomic batch, or what
// the write does if the condition holds.
type CompareOption func(*kv.Op)

// IfVersion requires that the newest version of the key is v. It never holds for 0, the version of
// a key that does not exist: see IfAbsent.
func IfVersion(v Version) CompareOption {
	return func(o *kv.Op) {
		o.Expect, o.ExpectedVersion, o.Expected = kv.ExpectVersion, hlc.Timestamp(v), nil
	}
}

// IfAbsent requires that the key does not exist.
func IfAbsent() CompareOption {
	return func(o *kv.Op) { o.Expect, o.Expected = kv.ExpectAbsent, nil }
}

// IfExists requires that the key exists, with any value.
func IfExists() CompareOption {
	return func(o *kv.Op) { o.Expect, o.Expected = kv.ExpectExists, nil }
}

// IfValue requires that the value is equal to v, byte for byte.
func IfValue(v []byte) CompareOption {
	return func(o *kv.Op) { o.Expect, o.Expected = kv.ExpectValue, v }
}

// ThenDelete deletes the key instead of writing a value.
func ThenDelete() CompareOption {
	return func(o *kv.Op) { o.Delete, o.Value = true, nil }
}
