package s3

import (
	"cmp"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strings"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/s3utils"
)

// Config holds the settings that are not part of the URL. The zero value takes them all from the
// environment and the AWS profile.
type Config struct {
	// Endpoint is the store's URL or host. The defaults are AWS_ENDPOINT_URL_S3, AWS_ENDPOINT_URL,
	// the profile's endpoint_url and Amazon S3.
	Endpoint string
	// Region defaults to AWS_REGION, AWS_DEFAULT_REGION or the profile's. Without one, the store is
	// queried.
	Region string
	// Addressing is "path", "virtual" or "auto". It defaults to the profile's addressing_style.
	Addressing string
	// InstanceRole takes credentials from the machine's or container's role, instead of the
	// environment or the shared credentials file.
	InstanceRole bool
}

// IsURL reports whether a backup location is meant for this package.
func IsURL(location string) bool { return strings.HasPrefix(strings.ToLower(location), "s3://") }

// Open returns the target at s3://bucket/prefix. It sends no request to the store.
func Open(location string, cfg Config) (b *Bucket, err error) {
	b = &Bucket{}
	if b.bucket, b.prefix, err = parseURL(location); err != nil {
		return nil, err
	}
	address := cmp.Or(cfg.Endpoint, os.Getenv("AWS_ENDPOINT_URL_S3"), os.Getenv("AWS_ENDPOINT_URL"))
	p, err := loadProfile()
	if err != nil && address == "" {
		return nil, err // the profile may name an endpoint, so Amazon is not a safe default
	}
	endpoint, err := parseEndpoint(cmp.Or(address, p.get("endpoint_url"), "s3.amazonaws.com"))
	if err != nil {
		return nil, err
	}
	lookup, err := parseAddressing(cmp.Or(cfg.Addressing, p.get("addressing_style")))
	if err != nil {
		return nil, err
	}
	if b.credentials, err = findCredentials(cfg.InstanceRole); err != nil {
		return nil, err
	}
	b.transport.base, err = newHTTPTransport(cmp.Or(os.Getenv("AWS_CA_BUNDLE"), p.get("ca_bundle")))
	if err != nil {
		return nil, err
	}
	// The library defaults to Amazon's dual-stack names, which bypass IPv4 interface endpoints.
	dualStack := strings.Contains(endpoint.Host, ".dualstack.") || strings.EqualFold("true",
		cmp.Or(os.Getenv("AWS_USE_DUALSTACK_ENDPOINT"), p.get("use_dualstack_endpoint")))
	newCore := func(region string) (*minio.Core, error) {
		core, err := minio.NewCore(endpoint.Host, &minio.Options{
			Creds: b.credentials, Secure: endpoint.Scheme == "https", Region: region,
			BucketLookup: lookup, Transport: &b.transport, MaxRetries: 1,
		})
		if err != nil {
			return nil, fmt.Errorf("invalid S3 endpoint: %w", err)
		}
		core.SetS3EnableDualstack(dualStack)
		return core, nil
	}
	region := cmp.Or(cfg.Region, os.Getenv("AWS_REGION"), os.Getenv("AWS_DEFAULT_REGION"))
	core, err := newCore(cmp.Or(region, p.get("region")))
	if err == nil && region == "" && p.get("region") != "" {
		b.anyRegion, err = newCore("")
	}
	if err != nil {
		return nil, err
	}
	b.core.Store(core)
	return b, nil
}

// newHTTPTransport returns a transport that trusts the system's CAs and those in a file, if given.
func newHTTPTransport(caFile string) (*http.Transport, error) {
	t, err := minio.DefaultTransport(true)
	if err != nil {
		return nil, err
	}
	t.ResponseHeaderTimeout = 0 // see transport
	if caFile == "" {
		return t, nil
	}
	pem, err := os.ReadFile(caFile)
	if err != nil {
		return nil, fmt.Errorf("cannot read AWS_CA_BUNDLE or the profile's ca_bundle: %w", err)
	}
	pool, err := x509.SystemCertPool()
	if err != nil {
		pool = x509.NewCertPool()
	}
	if !pool.AppendCertsFromPEM(pem) {
		return nil, fmt.Errorf("the CA bundle %s has no certificate: use a PEM file", caFile)
	}
	t.TLSClientConfig.RootCAs = pool
	return t, nil
}

func parseAddressing(style string) (minio.BucketLookupType, error) {
	switch strings.ToLower(style) {
	case "", "auto":
		return minio.BucketLookupAuto, nil
	case "path":
		return minio.BucketLookupPath, nil
	case "virtual":
		return minio.BucketLookupDNS, nil
	}
	return 0, fmt.Errorf("invalid S3 addressing style %q: use auto, path or virtual", style)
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
