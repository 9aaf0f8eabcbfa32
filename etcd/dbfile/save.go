package dbfile

import (
	"bytes"
	"context"
	"errors"
	"os"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/flotilla-kv/flotilla/etcd/rbac"
)

// Saved summarizes a snapshot.
type Saved struct {
	Keys     int
	Revision int64
}

// pageKeys bounds the keys per query. It is sent as a negative limit, which skips the key count. A
// page may have fewer keys if it reaches the size limit.
const pageKeys = 10_000

const (
	attempts   = 5 // Save starts over if its read timestamp is compacted
	expiredTTL = 2 // seconds
	// leaseQueries bounds the queries for TTLs that are in progress together.
	leaseQueries = 256
)

// QueryFunc runs an etcd read request against a keyspace at a timestamp (0 means now), and returns
// the timestamp that it read at. Queries for the TTLs of leases run concurrently.
type QueryFunc func(request, into proto.Message, timestamp uint64) (of uint64, err error)

// Save writes the current revision of a keyspace to a new or empty file. After an error, the file
// is empty, and the caller must remove it.
func Save(path string, query QueryFunc) (s Saved, err error) {
	for range attempts {
		if s, err = save(path, query); err == nil {
			return s, nil
		}
		if gone := os.Truncate(path, 0); !errors.Is(gone, os.ErrNotExist) {
			err = errors.Join(err, gone)
		}
		if !errors.Is(err, rpctypes.ErrGRPCCompacted) {
			break
		}
	}
	return s, err
}

func save(path string, query QueryFunc) (s Saved, err error) {
	request := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Limit: -pageKeys}
	attached := map[int64]int64{}
	var w *Writer
	timestamp := uint64(0)
	for {
		page := &pb.RangeResponse{}
		if timestamp, err = query(request, page, timestamp); err != nil {
			break
		}
		if w == nil { // all pages use the timestamp of the first
			s.Revision = page.Header.Revision
			if w, err = Create(path, s.Revision); err != nil {
				return s, err
			}
		}
		if err = w.Add(page.Kvs); err != nil {
			break
		}
		for _, kv := range page.Kvs {
			if kv.Lease != 0 {
				attached[kv.Lease] = expiredTTL
			}
		}
		s.Keys += len(page.Kvs)
		if !page.More || len(page.Kvs) == 0 {
			// Keys whose lease has expired get a short lease, so that they also expire after a
			// restore.
			if err = listLeases(query, timestamp, attached); err != nil {
				break
			}
			if err = saveAuth(query, timestamp, w); err != nil {
				break
			}
			return s, w.Close(attached)
		}
		request.Key = append(bytes.Clone(page.Kvs[len(page.Kvs)-1].Key), 0)
	}
	if w != nil {
		err = errors.Join(err, w.Abort())
	}
	return s, err
}

func saveAuth(query QueryFunc, timestamp uint64, w *Writer) error {
	response := &wrapperspb.BytesValue{}
	_, err := query(&pb.AuthStatusRequest{}, response, timestamp)
	state, err := rbac.DecodeQuery(response.Value, err)
	if err != nil {
		return err
	}
	return w.SetAuth(state)
}

// listLeases adds the existing leases and their TTLs to leases.
func listLeases(query QueryFunc, timestamp uint64, leases map[int64]int64) error {
	all := &pb.LeaseLeasesResponse{}
	if _, err := query(&pb.LeaseLeasesRequest{}, all, timestamp); err != nil {
		return err
	}
	ttls := make([]int64, len(all.Leases))
	group, failed := errgroup.WithContext(context.Background())
	group.SetLimit(leaseQueries)
	for i := 0; i < len(ttls) && failed.Err() == nil; i++ {
		group.Go(func() error {
			one := &pb.LeaseTimeToLiveResponse{}
			_, err := query(&pb.LeaseTimeToLiveRequest{ID: all.Leases[i].ID}, one, timestamp)
			ttls[i] = one.GrantedTTL
			return err
		})
	}
	if err := group.Wait(); err != nil {
		return err
	}
	for i, ttl := range ttls {
		if ttl > 0 { // it may have expired in the meantime
			leases[all.Leases[i].ID] = ttl
		}
	}
	return nil
}
