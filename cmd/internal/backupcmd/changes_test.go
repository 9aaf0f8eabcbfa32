package backupcmd

import (
	"fmt"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	model "github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/etcd/rbac"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// extend adds ten seconds to the log, with rows that are sorted by key.
func (o *offlineBackup) extend(list ...rows.Row) {
	o.t.Helper()
	for i := range list {
		list[i].Timestamp = o.log.To + 1
	}
	var err error
	o.log, err = o.backup.WriteLog(o.t.Context(), 1, o.log.To, o.log.To+hlc.New(10_000, 0),
		rows.FromSlice(list))
	o.check(err)
}

// promote notes a promotion at the end of the log, and returns the command that lists its losses.
func (o *offlineBackup) promote() string {
	o.check(o.backup.WritePromotion(o.t.Context(), 1, o.log.To))
	return fmt.Sprint("changes --after-version ", uint64(o.log.To))
}

func TestAnUnfinishedListOfLostWritesSaysSo(t *testing.T) {
	o := newOfflineBackup(t)
	list := o.promote()
	for _, unrelated := range []format.Demotion{
		{Timeline: 1, Promotion: o.after(30), Last: o.after(30)},
		{Timeline: 2, Promotion: o.after(60), Last: o.after(60)},
	} {
		o.check(o.backup.WriteNote(t.Context(), unrelated))
	}
	o.expect(1, list, "is incomplete", "uploaded nothing")
	o.extend(rows.Row{Key: []byte(" order/1")})
	o.expect(1, list, "order/1", "may be incomplete")
	note := format.Demotion{Timeline: 1, Promotion: o.after(60), Last: o.after(80)}
	o.check(o.backup.WriteNote(t.Context(), note))
	o.expect(1, list, "order/1", "is incomplete", "catch up")
	o.extend(rows.Row{Key: []byte(" order/2")})
	o.expect(0, list, "order/2", "is complete")
}

func TestLostChangesOfUsersAreListed(t *testing.T) {
	o := newOfflineBackup(t)
	user := func(name string) rows.Row {
		list := &metapb.AccessList{Version: 1, Entries: []*metapb.AccessEntry{{Name: name}}}
		value, err := proto.Marshal(list)
		o.check(err)
		return rows.Row{Key: []byte(meta.AccessKey), Value: value}
	}
	o.extend(user("bob"), rows.Row{Key: kv.KeyspaceHead("app")})
	list, lost := o.promote(), []rows.Row{user("eve")}
	for _, r := range model.AuthContent(&rbac.State{Users: []*authpb.User{{Name: []byte("joe")}}}) {
		lost = append(lost, rows.Row{Key: append(kv.KeyspaceHead("app"), r.Key...), Value: r.Value})
	}
	o.extend(lost...)
	o.expect(1, list, `remove user "bob"`, `add user "eve"`)
	o.expect(1, list+" --keyspace app", `keyspace app: add user "joe"`)
}

func TestTheFeedRefusesAnUnknownKeyspace(t *testing.T) {
	o := newOfflineBackup(t)
	o.extend(rows.Row{Key: kv.KeyspaceHead("app")}, rows.Row{Key: kv.KeyspaceHead("gone")})
	o.extend(rows.Row{Key: kv.KeyspaceHead("gone"), Deleted: true})
	for _, start := range []string{"", "--first-copy", fmt.Sprint("--after-version ", uint64(o.after(75)))} {
		if out := o.expect(cli.ExitUsage, "changes --keyspace ap "+start, "no keyspace"); out != "" {
			t.Errorf("%q printed %s", start, out)
		}
		for _, name := range []string{"app ", "gone ", "default "} {
			o.expect(0, "changes --keyspace "+name+start)
		}
	}
}

func TestTheFeedRefusesAStartInTheFuture(t *testing.T) {
	o := newOfflineBackup(t)
	future := hlc.New(max(time.Now().UnixMilli(), o.log.To.Wall())+time.Hour.Milliseconds(), 0)
	position := fmt.Sprintf(positionFormat, o.backup.ID(), 1, uint64(future))
	for _, after := range []string{
		fmt.Sprint("--after-version ", uint64(future)), "--after " + position, "--follow --after " + position,
	} {
		o.expect(cli.ExitUsage, "changes "+after, "in the future")
	}
	o.expect(cli.ExitUsage, fmt.Sprint("changes --after ", uint64(o.log.To)), "use --after-version")
	o.expect(0, "changes --after 1s", "has not reached")
	// The cluster's clock is ahead of this machine's.
	_, err := o.backup.WriteLog(t.Context(), 1, o.log.To, future, rows.FromSlice(nil))
	o.check(err)
	o.expect(0, "changes --after "+position)
}
