package keyspace

import (
	"cmp"
	"context"
	"errors"
	"os"

	"github.com/flotilla-kv/flotilla/etcd/dbfile"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

// WriteSnapshot writes a source to a file that "etcdutl snapshot restore" and "flotilla etcd
// import" accept. It needs no cluster. The snapshot is at the given revision, or at the source's if
// that is 0; the result has that revision.
//
// path must not exist, or be empty. It is removed on error, but a killed process leaves a partial
// file, so callers should use a temporary name. The source is not closed.
func WriteSnapshot(
	ctx context.Context, path string, source rows.Iterator, revision int64,
) (Info, error) {
	if info, err := os.Stat(path); err == nil && (info.Size() > 0 || !info.Mode().IsRegular()) {
		return Info{}, &os.PathError{Op: "write", Path: path, Err: os.ErrExist}
	}
	info, err := writeSnapshot(ctx, path, source, revision)
	if err != nil {
		if gone := os.Remove(path); !errors.Is(gone, os.ErrNotExist) {
			err = errors.Join(err, gone)
		}
	}
	return info, err
}

func writeSnapshot(
	ctx context.Context, path string, source rows.Iterator, revision int64,
) (Info, error) {
	r, err := openSource(source)
	if err != nil {
		return Info{}, err
	}
	if err := CheckRevision(revision, r.info.Revision); err != nil {
		return Info{}, err
	}
	revision = cmp.Or(revision, r.info.Revision)
	w, err := dbfile.Create(path, revision)
	if err != nil {
		return Info{}, err
	}
	leases := map[int64]int64{}
	err = eachPage(r, func(p *page) error {
		list, err := p.entries()
		if err = cmp.Or(err, ctx.Err()); err != nil {
			return err
		}
		if !p.leases {
			return w.Add(list)
		}
		for _, lease := range list {
			leases[lease.Lease] = lease.Version
		}
		return nil
	})
	if err != nil {
		return Info{}, errors.Join(err, w.Abort())
	}
	r.info.Revision = revision
	return r.info, w.Close(leases)
}
