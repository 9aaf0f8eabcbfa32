package bulk

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Client routes and retries protocol requests. *client.Client and clienthook.RawClient implement
// it.
type Client interface {
	Do(ctx context.Context, request *kv.Request) (*kv.Response, error)
}

// do runs a request for part of a span, within timeout if that is not 0. If it returns no error,
// the response's ResumeKey is in [req.Key, req.End], and above req.Key unless More is set.
func do(
	ctx context.Context, c Client, req *kv.Request, timeout time.Duration,
) (*kv.Response, error) {
	if timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, timeout)
		defer cancel()
	}
	resp, cause := c.Do(ctx, req)
	if cause != nil && ctx.Err() != nil {
		cause = context.Cause(ctx)
	}
	if cause != nil || resp.Code != kv.CodeOK {
		return nil, failure(req, resp, cause)
	}
	return resp, checkResume(req, resp)
}

func checkResume(req *kv.Request, resp *kv.Response) error {
	from := bytes.Compare(resp.ResumeKey, req.Key)
	if from < 0 || from == 0 && !resp.More || bytes.Compare(resp.ResumeKey, req.End) > 0 {
		return malformed(req.Verb)
	}
	return nil
}

func malformed(verb kv.Verb) error {
	return &client.Error{
		Verb: verb.String(), Kind: client.ErrInternal, Detail: "a node sent a malformed response",
	}
}

// failure converts a response other than CodeOK to an error. cause is what cut the call short, if
// anything.
func failure(req *kv.Request, resp *kv.Response, cause error) error {
	if resp == nil {
		return cause
	}
	r := *resp
	switch {
	case r.Code == kv.CodeDenied:
		r.Message = "only cluster administrators may export or load in bulk, and " + r.Message
	case req.Verb == kv.VerbIngest && req.Flags&kv.FlagDryRun == 0 && r.MaybeApplied &&
		r.Code == kv.CodeUnavailable:
		r.Code = kv.CodeUnknownOutcome
	}
	return cmp.Or(ops.ResponseError(req.Verb.String(), &r, cause), cause)
}

// probe returns the end of the part of [start, end) that one range holds, and a timestamp at or
// above every write to that part that was acknowledged before the call. It exports an empty
// interval, which reads no data.
func probe(
	ctx context.Context, c Client, start, end []byte, timeout time.Duration,
) (ts hlc.Timestamp, limit []byte, err error) {
	resp, err := do(ctx, c, probeRequest(start, end), timeout)
	if err != nil {
		return 0, nil, err
	}
	return resp.Timestamp, resp.ResumeKey, nil
}

func probeRequest(start, end []byte) *kv.Request {
	return &kv.Request{
		Verb: kv.VerbExport, Flags: kv.FlagVersions, ExpectedVersion: hlc.MaxTimestamp,
		Key: start, End: end, Limit: kv.ExportLimit(1),
	}
}

// Now returns a timestamp at or above every write to [start, end) that was acknowledged before the
// call. It costs one round trip per range. For an empty span it returns 0.
func Now(ctx context.Context, c Client, start, end []byte) (hlc.Timestamp, error) {
	return now(ctx, c, start, end, 0)
}

func now(
	ctx context.Context, c Client, start, end []byte, timeout time.Duration,
) (highest hlc.Timestamp, err error) {
	for err == nil && bytes.Compare(start, end) < 0 {
		var ts hlc.Timestamp
		ts, start, err = probe(ctx, c, start, end, timeout)
		highest = max(highest, ts)
	}
	return highest, err
}

// Boundaries returns the keys in (start, end) at which a range begins. It asks the leaders, so the
// result includes every split that finished before the call.
func Boundaries(
	ctx context.Context, c Client, start, end []byte, timeout time.Duration,
) (list [][]byte, err error) {
	for {
		_, start, err = probe(ctx, c, start, end, timeout)
		if err != nil || bytes.Compare(start, end) >= 0 {
			return list, err
		}
		list = append(list, start)
	}
}

// RaiseThreshold raises the GC threshold to the present in every range that holds user keys or
// session keys within [start, end). Other keys in the span are ignored. Each request may take up to
// timeout, if that is not 0.
//
// Watches that resume from an earlier position then fail with client.ErrTooOld, and so do reads and
// exports at earlier timestamps, for all keys of those ranges and whatever protected them. A write
// that is in flight may fail with client.ErrUnknownOutcome. It is therefore only for
// restores, after which clients must start afresh anyway.
func RaiseThreshold(ctx context.Context, c Client, start, end []byte, timeout time.Duration) error {
	for _, prefix := range []byte{kv.SessionPrefix, kv.UserPrefix} {
		from := slices.MaxFunc([][]byte{start, {prefix}}, bytes.Compare)
		to := slices.MinFunc([][]byte{end, {prefix + 1}}, bytes.Compare)
		for bytes.Compare(from, to) < 0 {
			ts, limit, err := probe(ctx, c, from, to, timeout)
			if err != nil {
				return err
			}
			resp, err := do(ctx, c, &kv.Request{
				Verb: kv.VerbIngest, Flags: kv.FlagRaiseThreshold, Timestamp: ts,
				Key: from, End: limit,
			}, timeout)
			if err != nil {
				return err
			}
			from = resp.ResumeKey
		}
	}
	return nil
}

// CheckNodes returns an ErrUnsupported that names the live nodes whose release lacks the verbs.
// Only leaders need them, but any node may become a leader halfway through a load.
func CheckNodes(ctx context.Context, c *client.Client) error {
	status, err := ops.Call(ctx, c, adminpb.AdminClient.Status, &adminpb.StatusRequest{})
	if err != nil {
		return fmt.Errorf("check the nodes' releases: %w", err)
	}
	var old []string
	for _, n := range status.GetNodes() {
		if n.GetLive() && version.Cluster(n.GetNode().GetNewestVersion()) < version.Backups {
			old = append(old, ids.NodeID(n.GetNode().GetNodeId()).String())
		}
	}
	if len(old) > 0 {
		return fmt.Errorf("%w: backups and bulk loads need release %s or later on every node: upgrade %s", ops.ErrUnsupported,
			version.Backups.OldestRelease(), strings.Join(old, ", "))
	}
	return nil
}
