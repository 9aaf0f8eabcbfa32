// Package s3 is a backup target in an S3-compatible object store.
//
// It contacts only the configured endpoint, and whatever the user's AWS profile names (a credential
// process or single sign-on). The client library contacts an instance metadata service only through
// its IAM provider, which this package creates only for Config.InstanceRole.
package s3

import (
	"bytes"
	"context"
	"crypto/md5"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"io"
	"iter"
	"strings"
	"sync/atomic"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"github.com/flotilla-kv/flotilla/backup/target"
)

// maxMisses is how often the store itself must report a listed object as missing before that is
// believed. With backoff, it takes about ten seconds.
const maxMisses = 8

var (
	errUnordered = errors.New("the store does not list objects in order, which backups need: use a general purpose bucket")
	errListed    = errors.New("the store lists an object, but does not return it")
)

// Bucket is a target under a prefix of a bucket.
type Bucket struct {
	core atomic.Pointer[minio.Core]
	// anyRegion, if not nil, replaces core when the store rejects the profile's region. That is
	// only a default, which many of a user's buckets do not share.
	anyRegion   *minio.Core
	credentials *credentials.Credentials
	transport   transport
	bucket      string
	prefix      string // empty, or ends with a slash
}

var _ target.Target = (*Bucket)(nil)

// String implements target.Target.
func (b *Bucket) String() string {
	return strings.TrimSuffix("s3://"+b.bucket+"/"+b.prefix, "/")
}

// Put implements target.Target. It sends one plain request, whose checksums let the store reject
// damaged data. Buckets with object lock require the MD5.
func (b *Bucket) Put(ctx context.Context, name string, data []byte) error {
	if err := target.CheckName(name); err != nil {
		return err
	}
	md, sha := md5.Sum(data), sha256.Sum256(data)
	return b.retry(ctx, func(ctx context.Context, core *minio.Core) error {
		_, err := core.PutObject(ctx, b.bucket, b.prefix+name, bytes.NewReader(data),
			int64(len(data)), base64.StdEncoding.EncodeToString(md[:]), hex.EncodeToString(sha[:]),
			// The option turns off chunked signatures, which not every store supports.
			minio.PutObjectOptions{DisableContentSha256: true})
		return err
	})
}

// Get implements target.Target.
//
// Callers treat a missing object as lost data, so a listing must confirm it. A 404 may come from a
// proxy, and Ceph responds with 403 instead if the policy is limited to a prefix.
func (b *Bucket) Get(ctx context.Context, name string, limit int64) (data []byte, err error) {
	if err := target.CheckName(name); err != nil {
		return nil, err
	}
	misses := 0
	err = b.retry(ctx, func(ctx context.Context, core *minio.Core) error {
		body, info, _, err := core.GetObject(ctx, b.bucket, b.prefix+name, minio.GetObjectOptions{})
		if err == nil {
			defer body.Close() //nolint:errcheck // read-only
			data, err = readBody(body, info.Size, limit)
			return err
		}
		r := minio.ToErrorResponse(err)
		if r.Code != minio.NoSuchKey && r.Code != minio.AccessDenied {
			return err
		}
		switch listed, failure := b.isListed(ctx, core, name); {
		case failure != nil:
			return failure
		case !listed:
			return target.ErrNotFound
		case r.Code == minio.AccessDenied || !fromStore(r):
			return err
		}
		if misses++; misses == maxMisses {
			return target.ErrNotFound
		}
		return errListed
	})
	return data, err
}

func (b *Bucket) isListed(ctx context.Context, core *minio.Core, name string) (bool, error) {
	page, _, err := b.listPage(ctx, core, name, "")
	return len(page) > 0 && page[0].Name == name, err
}

func readBody(body io.Reader, size, limit int64) ([]byte, error) {
	if size >= 0 {
		return target.ReadSized(body, size, limit)
	}
	data, err := io.ReadAll(io.LimitReader(body, limit+1)) // a proxy dropped the length
	if err == nil && int64(len(data)) > limit {
		return nil, target.ErrTooLarge
	}
	return data, err
}

// Delete implements target.Target.
func (b *Bucket) Delete(ctx context.Context, name string) error {
	if err := target.CheckName(name); err != nil {
		return err
	}
	return b.retry(ctx, func(ctx context.Context, core *minio.Core) error {
		err := core.RemoveObject(ctx, b.bucket, b.prefix+name, minio.RemoveObjectOptions{})
		if minio.ToErrorResponse(err).Code == minio.NoSuchKey {
			if listed, failure := b.isListed(ctx, core, name); failure != nil || !listed {
				return failure
			}
		}
		return err
	})
}

// List implements target.Target.
func (b *Bucket) List(ctx context.Context, prefix, after string) iter.Seq2[target.Entry, error] {
	return func(yield func(target.Entry, error) bool) {
		for last, more := after, true; more; {
			var page []target.Entry
			err := b.retry(ctx, func(ctx context.Context, core *minio.Core) (err error) {
				page, more, err = b.listPage(ctx, core, prefix, last)
				return err
			})
			if err != nil {
				yield(target.Entry{}, err)
				return
			}
			for _, e := range page {
				if last = e.Name; !yield(e, nil) {
					return
				}
			}
		}
	}
}

// listPage returns the first page of a listing that has an object, and whether more pages follow.
//
// The next page is a new listing after the last name. That can be retried at any time, and avoids
// sending start-after with a continuation token, which some stores reject.
func (b *Bucket) listPage(
	ctx context.Context, core *minio.Core, prefix, after string,
) (page []target.Entry, more bool, err error) {
	opts := minio.ListObjectsOptions{
		Prefix: b.prefix + prefix, Recursive: true, FetchOwner: new(false),
	}
	if after != "" {
		opts.StartAfter = b.prefix + after
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	ctx = context.WithValue(ctx, nextPageKey{}, func() {
		if more = len(page) > 0; more {
			cancel()
		}
	})
	for o := range core.ListObjectsIter(ctx, b.bucket, opts) {
		switch name, ok := strings.CutPrefix(o.Key, b.prefix); {
		case more:
			return page, true, nil
		case o.Err != nil:
			return nil, false, o.Err
		case ok && (name == "" || strings.HasSuffix(name, "/")): // a folder made in a console
		case !ok || name <= after:
			return nil, false, errUnordered
		default:
			page, after = append(page, target.Entry{Name: name, Size: o.Size}), name
		}
	}
	// HAZARD: the library ends a cancelled listing without an error, as if it were complete.
	return page, false, ctx.Err()
}
