package metrics

import "github.com/flotilla-kv/flotilla/etcd"

// MaxKeyspaces bounds the values of the keyspace label in each metric of a node.
const MaxKeyspaces = 100

// Keyspace is an etcd keyspace that this node leads.
type Keyspace struct {
	Name string
	etcd.KeyspaceState
	Keys, Leases int64 // negative if unknown
}

// Keyspaces emits the state of at most MaxKeyspaces keyspaces.
func (e Emitter) Keyspaces(fullest []Keyspace, omitted int) {
	e.Gauge("keyspace_states_omitted", "Keyspaces that this node leads, but that are not among the fullest ones that it reports.", float64(omitted))
	for _, k := range fullest {
		name := Label{"keyspace", k.Name}
		e.Gauge("keyspace_size_bytes", "Size that counts toward the quota: keys and values, with their history.", float64(k.Size), name)
		e.Gauge("keyspace_quota_bytes", "Size at which the keyspace rejects puts.",
			float64(k.Quota), name)
		e.Flag("keyspace_no_space", "Whether the NOSPACE alarm is raised.", k.NoSpace, name)
		e.Gauge("keyspace_revision", "Latest revision.", float64(k.Revision), name)
		if k.Keys >= 0 {
			e.Gauge("keyspace_keys", "Keys at the latest revision.", float64(k.Keys), name)
		}
		if k.Leases >= 0 {
			e.Gauge("keyspace_leases", "Leases that have not expired or been revoked.",
				float64(k.Leases), name)
		}
	}
}

// KeyspaceTraffic emits the etcd calls that this node has received for its busiest keyspaces.
func (e Emitter) KeyspaceTraffic(m *etcd.Metrics) {
	busiest, omitted := m.Busiest(MaxKeyspaces, e.ShowsKeyspace)
	e.Gauge("keyspace_traffic_omitted", "Keyspaces with calls at this node that are not among the busiest ones that it reports.", float64(omitted))
	for _, k := range busiest {
		name := Label{"keyspace", k.Name}
		for operation, n := range k.Calls {
			e.Counter("keyspace_requests", "Unary etcd calls that this node has received and completed: range, put, delete, txn, lease or other.", n,
				name, Label{"operation", operation})
		}
		e.Counter("keyspace_request_failures", "Unary etcd calls that failed with a timeout, no leader, no space, overload or an internal error.", k.Failures, name)
		if k.Times.Count > 0 {
			e.Histogram("keyspace_request_seconds", "Duration of unary etcd calls, except for locks and elections.", k.Times, name)
		}
		e.Gauge("keyspace_watchers", "Watchers on this node.", float64(k.Watchers), name)
	}
}
