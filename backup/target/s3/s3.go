// Package s3 is a backup target in an S3-compatible object store.
//
// It contacts only the configured endpoint, and whatever the user's AWS profile names (a credential
// process or single sign-on). The client library contacts an instance metadata service only through
// its IAM provider, which this package creates only for Config.InstanceRole.
package s3

import (
	"bytes"
	"cmp"
	"context"
	"crypto/md5"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"iter"
	"net/url"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
	"github.com/minio/minio-go/v7/pkg/s3utils"

	"github.com/flotilla-kv/flotilla/backup/target"
)

const (
	// A request fails after baseTimeout, plus the time that its bytes take at minRate per second.
	baseTimeout = 30 * time.Second
	minRate     = 64 << 10
	// maxReads limits the attempts to read a response body. The library retries everything else.
	maxReads = 3
)

// Config holds the settings that are not part of the URL. The zero value takes them all from the
// environment.
type Config struct {
	// Endpoint is the store's URL or host. The defaults are AWS_ENDPOINT_URL_S3, AWS_ENDPOINT_URL
	// and Amazon S3.
	Endpoint string
	// Region defaults to AWS_REGION or AWS_DEFAULT_REGION. Without one, the store is queried.
	Region string
	// InstanceRole takes credentials from the machine's or container's role, instead of the
	// environment or the shared credentials file.
	InstanceRole bool
}

// Bucket is a target under a prefix of a bucket.
type Bucket struct {
	core   *minio.Core
	bucket string
	prefix string // empty, or ends with a slash
}

var _ target.Target = (*Bucket)(nil)

// IsURL reports whether a backup location is meant for this package.
func IsURL(location string) bool { return strings.HasPrefix(strings.ToLower(location), "s3://") }

// Open returns the target at s3://bucket/prefix. It sends no request to the store.
func Open(location string, cfg Config) (*Bucket, error) {
	bucket, prefix, err := parseURL(location)
	if err != nil {
		return nil, err
	}
	endpoint, err := parseEndpoint(cmp.Or(cfg.Endpoint, os.Getenv("AWS_ENDPOINT_URL_S3"),
		os.Getenv("AWS_ENDPOINT_URL"), "s3.amazonaws.com"))
	if err != nil {
		return nil, err
	}
	creds, err := findCredentials(cfg.InstanceRole)
	if err != nil {
		return nil, err
	}
	core, err := minio.NewCore(endpoint.Host, &minio.Options{
		Creds: creds, Secure: endpoint.Scheme == "https",
		Region: cmp.Or(cfg.Region, os.Getenv("AWS_REGION"), os.Getenv("AWS_DEFAULT_REGION")),
	})
	if err != nil {
		return nil, fmt.Errorf("invalid S3 endpoint: %w", err)
	}
	return &Bucket{core: core, bucket: bucket, prefix: prefix}, nil
}

// parseURL splits a location. Its errors do not repeat a URL that may contain a secret.
func parseURL(location string) (bucket, prefix string, err error) {
	if !IsURL(location) {
		return "", "", errors.New("an S3 location has the form s3://bucket/prefix")
	}
	rest := location[len("s3://"):]
	bucket, prefix, _ = strings.Cut(rest, "/")
	if strings.Contains(rest, "?") || strings.ContainsAny(bucket, "@:") {
		return "", "", errors.New("an S3 location is only s3://bucket/prefix: pass credentials in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and the server in --s3-endpoint")
	}
	if err := s3utils.CheckValidBucketName(bucket); err != nil {
		return "", "", fmt.Errorf("invalid bucket name %q: %w; use s3://bucket/prefix", bucket, err)
	}
	segments := strings.FieldsFunc(prefix, func(r rune) bool { return r == '/' })
	if slices.Contains(segments, ".") || slices.Contains(segments, "..") {
		return "", "", fmt.Errorf("invalid prefix %q: remove the . and .. segments", prefix)
	}
	return bucket, strings.Join(append(segments, ""), "/"), nil
}

func parseEndpoint(text string) (*url.URL, error) {
	if !strings.Contains(text, "://") {
		text = "https://" + text
	}
	u, err := url.Parse(text)
	if err != nil || u.Scheme != "http" && u.Scheme != "https" || u.Host == "" || u.User != nil ||
		strings.Trim(u.Path, "/") != "" || u.RawQuery != "" {
		return nil, errors.New("invalid S3 endpoint: use https://host or http://host:port, without credentials, bucket or path")
	}
	return u, nil
}

// findCredentials never falls back to anonymous requests, whose failure would be harder to explain.
func findCredentials(instanceRole bool) (*credentials.Credentials, error) {
	if instanceRole {
		return credentials.NewIAM(""), nil
	}
	env := credentials.NewEnvAWS()
	switch v, err := env.GetWithContext(nil); {
	case err != nil:
		return nil, err
	case v.AccessKeyID != "" && v.SecretAccessKey != "":
		return env, nil
	case v.AccessKeyID != "" || v.SecretAccessKey != "":
		return nil, errors.New("incomplete S3 credentials: set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
	}
	file := credentials.NewFileAWSCredentials("", "")
	v, err := file.GetWithContext(nil)
	if err == nil && v.AccessKeyID != "" {
		return file, nil
	}
	// A parser's message may quote a line of the file, and so a secret.
	reason := "it has no usable profile with this name (AWS_PROFILE)"
	if errors.Is(err, os.ErrNotExist) || errors.Is(err, os.ErrPermission) {
		reason = err.Error()
	}
	return nil, fmt.Errorf("no S3 credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, pass --s3-instance-role, or use the shared credentials file (%s)", reason)
}

// String implements target.Target.
func (b *Bucket) String() string {
	return strings.TrimSuffix("s3://"+b.bucket+"/"+b.prefix, "/")
}

func withTimeout(ctx context.Context, size int64) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, baseTimeout+time.Duration(size/minRate)*time.Second)
}

// Put implements target.Target. It sends one plain request, whose checksums let the store reject
// damaged data. Buckets with object lock require the MD5.
func (b *Bucket) Put(ctx context.Context, name string, data []byte) error {
	if err := target.CheckName(name); err != nil {
		return err
	}
	ctx, cancel := withTimeout(ctx, int64(len(data)))
	defer cancel()
	md, sha := md5.Sum(data), sha256.Sum256(data)
	_, err := b.core.PutObject(ctx, b.bucket, b.prefix+name, bytes.NewReader(data),
		int64(len(data)), base64.StdEncoding.EncodeToString(md[:]), hex.EncodeToString(sha[:]),
		// The option turns off chunked signatures, which not every store supports.
		minio.PutObjectOptions{DisableContentSha256: true})
	return b.explain(err)
}

// Get implements target.Target.
func (b *Bucket) Get(ctx context.Context, name string, limit int64) ([]byte, error) {
	if err := target.CheckName(name); err != nil {
		return nil, err
	}
	ctx, cancel := withTimeout(ctx, limit)
	defer cancel()
	for attempt := 1; ; attempt++ {
		body, info, _, err := b.core.GetObject(ctx, b.bucket, b.prefix+name,
			minio.GetObjectOptions{})
		if minio.ToErrorResponse(err).Code == minio.NoSuchKey {
			return nil, target.ErrNotFound
		}
		if err != nil {
			return nil, b.explain(err)
		}
		data, err := readBody(body, info.Size, limit)
		_ = body.Close() // read-only
		if err == nil || errors.Is(err, target.ErrTooLarge) {
			return data, err
		}
		if attempt == maxReads {
			return nil, b.explain(err)
		}
	}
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
	ctx, cancel := withTimeout(ctx, 0)
	defer cancel()
	err := b.core.RemoveObject(ctx, b.bucket, b.prefix+name, minio.RemoveObjectOptions{})
	if minio.ToErrorResponse(err).Code == minio.NoSuchKey {
		return nil
	}
	return b.explain(err)
}

// List implements target.Target.
func (b *Bucket) List(ctx context.Context, prefix, after string) iter.Seq2[target.Entry, error] {
	return func(yield func(target.Entry, error) bool) {
		opts := minio.ListObjectsOptions{
			Prefix: b.prefix + prefix, Recursive: true, FetchOwner: new(false),
		}
		if after != "" {
			opts.StartAfter = b.prefix + after
		}
		// The timeout applies to each page, and not to the caller's work between entries.
		ctx, cancel := context.WithCancelCause(ctx)
		defer cancel(nil)
		//lint:allow clock a timeout for real network requests
		stalled := time.AfterFunc(baseTimeout, func() { cancel(context.DeadlineExceeded) })
		defer stalled.Stop()
		last := after
		for o := range b.core.ListObjectsIter(ctx, b.bucket, opts) {
			stalled.Stop()
			name, ok := strings.CutPrefix(o.Key, b.prefix)
			switch {
			case o.Err != nil:
				yield(target.Entry{}, b.explain(cmp.Or(context.Cause(ctx), o.Err)))
				return
			case ok && (name == "" || strings.HasSuffix(name, "/")): // a folder made in a console
			case !ok || name <= last:
				yield(target.Entry{}, fmt.Errorf("%v does not list objects in order, which backups need: use a general purpose bucket", b))
				return
			case !yield(target.Entry{Name: name, Size: o.Size}, nil):
				return
			default:
				last = name
			}
			stalled.Reset(baseTimeout)
		}
		// HAZARD: the library ends a cancelled listing without an error, as if it were complete.
		if err := context.Cause(ctx); err != nil {
			yield(target.Entry{}, b.explain(err))
		}
	}
}

// explain adds the store's address to an error, and a remedy if one is known.
func (b *Bucket) explain(err error) error {
	if err == nil {
		return nil
	}
	remedy := ""
	switch minio.ToErrorResponse(err).Code {
	case minio.NoSuchBucket:
		remedy = "; create the bucket first"
	case "InvalidAccessKeyId", "SignatureDoesNotMatch", "ExpiredToken":
		remedy = "; check the S3 credentials"
	case minio.AccessDenied:
		remedy = "; a backup needs permission to list the bucket, and to get, put and delete objects"
	case minio.AuthorizationHeaderMalformed, minio.InvalidRegion, "PermanentRedirect":
		remedy = "; check --s3-region"
	}
	return fmt.Errorf("bucket %s at %s: %w%s", b.bucket, b.core.EndpointURL().Host, err, remedy)
}
