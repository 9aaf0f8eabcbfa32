package migrate

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// A write that the source acknowledges after the cutover never reaches the keyspace. A cutover
// therefore raises the source's NOSPACE alarm, under which etcd refuses puts, transactions with
// puts, and lease grants. The alarm passes through the source's Raft log before the last check
// reads it, so that check sees every put that the source will ever acknowledge.
//
// etcd keeps one alarm per member ID, and accepts any ID. Each process uses its own, so it never
// disarms a real alarm, or that of a process that has taken over.

// fence makes the source refuse new data.
func (m *migrator) fence(ctx context.Context, source *member) error {
	m.Logf("raising the source's NOSPACE alarm, so that it refuses writes; to stay with the source, run \"etcdctl alarm disarm\"")
	return source.alarm(ctx, pb.AlarmRequest_ACTIVATE, uint64(m.id))
}

// unfence undoes fence after a failed attempt, even if the user has interrupted it. The alarm stays
// if the keyspace may have been opened.
func (m *migrator) unfence(ctx context.Context, source *member) {
	if m.mayBeOpen {
		return
	}
	err := source.alarm(context.WithoutCancel(ctx), pb.AlarmRequest_DEACTIVATE, uint64(m.id))
	if err != nil {
		m.Logf("the source may still refuse writes: %v; complete the cutover, or run \"etcdctl alarm disarm\"", err)
	}
}

func (s *member) alarm(ctx context.Context, action pb.AlarmRequest_AlarmAction, id uint64) error {
	_, err := call(ctx, s, "change the NOSPACE alarm", pb.NewMaintenanceClient(s.conn).Alarm,
		&pb.AlarmRequest{Action: action, MemberID: id, Alarm: pb.AlarmType_NOSPACE})
	return err
}
