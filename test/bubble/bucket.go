package bubble

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"iter"
	"sync"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/target"
)

// Bucket holds one cluster's backup. Its calls take no time, unless a host is separated from
// World.Storage. They fail for a host that is cut off from it, and as SetFaults decides.
type Bucket struct {
	*target.Memory
	// Backup is for the test's own use. No cut affects it.
	Backup *format.Backup

	name     string
	readOnly sync.Map // netip.Addr to bool
}

// Bucket returns the backup of the site's cluster, which the first call initializes.
func (s *Site) Bucket() *Bucket {
	if s.bucket == nil {
		b := &Bucket{Memory: target.NewMemory(), name: "s3://backups/" + s.Name}
		var err error
		b.Backup, err = format.Init(s.w.t.Context(), bucketClient{b, s.w.Storage},
			format.Config{Cluster: format.ClusterID(s.cluster)})
		s.w.check(err)
		s.bucket = b
	}
	return s.bucket
}

// SetReadOnly decides whether writes from a place fail with fs.ErrPermission.
func (b *Bucket) SetReadOnly(from Place, readOnly bool) {
	for _, ip := range from.addresses() {
		b.readOnly.Store(ip, readOnly)
	}
}

// OpenBackup opens a backup from this host.
func (h *Host) OpenBackup(ctx context.Context, b *Bucket) (*format.Backup, error) {
	return format.Open(ctx, bucketClient{b, h}, nil)
}

// bucketClient is a bucket as one host sees it.
type bucketClient struct {
	bucket *Bucket
	host   *Host
}

func (c bucketClient) String() string { return c.bucket.name }

func (c bucketClient) admit(ctx context.Context, writes bool) error {
	if err := c.host.awaitStorage(ctx); err != nil {
		return err
	}
	if !c.host.reaches(c.host.w.Storage.ip) {
		return errors.New("the bucket is unreachable")
	}
	if readOnly, _ := c.bucket.readOnly.Load(c.host.ip); writes && readOnly == true {
		return fmt.Errorf("the credentials are read-only: %w", fs.ErrPermission)
	}
	return nil
}

func (c bucketClient) Put(ctx context.Context, name string, data []byte) error {
	if err := c.admit(ctx, true); err != nil {
		return err
	}
	return c.bucket.Put(ctx, name, data)
}

func (c bucketClient) Delete(ctx context.Context, name string) error {
	if err := c.admit(ctx, true); err != nil {
		return err
	}
	return c.bucket.Delete(ctx, name)
}

func (c bucketClient) Get(ctx context.Context, name string, limit int64) ([]byte, error) {
	if err := c.admit(ctx, false); err != nil {
		return nil, err
	}
	return c.bucket.Get(ctx, name, limit)
}

func (c bucketClient) List(
	ctx context.Context, prefix, after string,
) iter.Seq2[target.Entry, error] {
	if err := c.admit(ctx, false); err != nil {
		return func(yield func(target.Entry, error) bool) { yield(target.Entry{}, err) }
	}
	return c.bucket.List(ctx, prefix, after)
}
