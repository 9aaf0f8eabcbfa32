package distance

import (
	"context"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/backup/restore"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

// Each new keyspace splits a range, so concurrent loads must take turns, outside their timeouts.
func TestARestoreCreatesManyKeyspacesOverTheLongestLink(t *testing.T) {
	const keyspaces, longest = 40, 300 * time.Millisecond
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		source := w.Site("source", 1)
		for i := range keyspaces {
			put := &pb.PutRequest{Key: []byte("k")}
			if _, err := w.Clients.Etcd(source.IPs()[0], keyspaceName(i)).Put(t.Context(), put); err != nil {
				t.Fatal(err)
			}
		}
		source.StartAgent()
		source.AwaitBackup()
		source.Kill()
		c := newCluster(t, w, near)
		w.Separate(longest, c.site, c.site, c.site.Tools)
		c.must(c.site.Go("restore", source.Bucket(), func(ctx context.Context, tool bubble.Tool) error {
			o := restore.Options{Replace: true, Timeout: 10 * time.Second} // the default of --timeout
			result, err := restore.Run(ctx, tool.Client, tool.Backup, o)
			if err == nil && len(result.Keyspaces) != keyspaces {
				t.Errorf("restored %+v", result.Keyspaces)
			}
			return err
		}).Wait())
	})
}
