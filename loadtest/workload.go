package loadtest

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
)

// Operation is a kind of operation, named as in YCSB.
type Operation uint8

// Kinds of operation.
const (
	Read Operation = iota
	Update
	Insert
	Scan
	ReadModifyWrite
	// Transaction atomically reads and writes several records.
	Transaction
	// Transfer moves money from one account to another; see bank.go.
	Transfer
	// Event is a change delivered to a watcher; see watchers.go.
	Event
	// Lease creates a key with a lease; see apiserver.go.
	Lease
	// Create, Lookup, List and Rename operate on a file system; see fs.go.
	Create
	Lookup
	List
	Rename

	operationCount = iota
)

// String returns the operation's name.
func (o Operation) String() string {
	switch o {
	case Read:
		return "read"
	case Update:
		return "update"
	case Insert:
		return "insert"
	case Scan:
		return "scan"
	case ReadModifyWrite:
		return "rmw"
	case Transaction:
		return "txn"
	case Transfer:
		return "transfer"
	case Event:
		return "event"
	case Lease:
		return "lease"
	case Create:
		return "create"
	case Lookup:
		return "lookup"
	case List:
		return "list"
	case Rename:
		return "rename"
	default:
		return "none"
	}
}

// Share is an operation's percentage of a workload.
type Share struct {
	Operation Operation
	Percent   int
}

// Workload is a mix of operations.
type Workload struct {
	Name         string
	Mix          []Share // the percentages add up to 100
	Distribution Distribution
}

const (
	maxScanRows   = 100 // scan lengths are uniform from 1 to this
	wholeWorkload = 100 // percent
)

// The workloads that have their own flags.
const (
	BankWorkload  = "bank"
	FSWorkload    = "fs"
	TxnWorkload   = "txn"
	WatchWorkload = "watch"
)

// The workloads that require a store with the etcd API.
const (
	APIServerWorkload  = "apiserver"
	NodeLeasesWorkload = "node-leases"
)

// Workloads returns all workloads.
func Workloads() []Workload {
	mix := func(shares ...Share) []Share { return shares }
	return []Workload{
		{"ycsb-a", mix(Share{Read, 50}, Share{Update, 50}), Zipfian},
		{"ycsb-b", mix(Share{Read, 95}, Share{Update, 5}), Zipfian},
		{"ycsb-c", mix(Share{Read, 100}), Zipfian},
		{"ycsb-d", mix(Share{Read, 95}, Share{Insert, 5}), Latest},
		{"ycsb-e", mix(Share{Scan, 95}, Share{Insert, 5}), Zipfian},
		{"ycsb-f", mix(Share{Read, 50}, Share{ReadModifyWrite, 50}), Zipfian},
		{"put", mix(Share{Update, 100}), Uniform},
		{"get", mix(Share{Read, 100}), Uniform},
		{MultiGetWorkload, mix(Share{Read, 100}), Uniform},
		{ScanWorkload, mix(Share{Scan, 100}), Uniform},
		{InsertWorkload, mix(Share{Insert, 100}), Uniform},
		{BankWorkload, mix(Share{Transfer, 100}), Uniform},
		{FSWorkload, mix(
			Share{Create, 25}, Share{Lookup, 55}, Share{List, 10}, Share{Rename, 10},
		), Uniform},
		{TxnWorkload, mix(Share{Read, 50}, Share{Update, 50}, Share{Transaction, 0}), Uniform},
		{ObjectsWorkload, mix(Share{Transaction, 100}), Uniform},
		{CountersWorkload, mix(Share{Read, 100}), Uniform},
		{WatchWorkload, mix(Share{Update, 100}, Share{Event, 0}), Uniform},
		{APIServerWorkload, mix(
			Share{Read, 30}, Share{Scan, 10}, Share{ReadModifyWrite, 50}, Share{Lease, 10},
		), Uniform},
		{NodeLeasesWorkload, mix(Share{Update, 100}, Share{Event, 0}), Uniform},
	}
}

// FindWorkload returns the workload with the given name. The error lists the valid names.
func FindWorkload(name string) (Workload, error) {
	all := Workloads()
	i := slices.IndexFunc(all, func(w Workload) bool { return w.Name == name })
	if i >= 0 {
		return all[i], nil
	}
	names := make([]string, len(all))
	for i, w := range all {
		names[i] = w.Name
	}
	return Workload{}, fmt.Errorf("unknown workload %q; the workloads are %s", name, strings.Join(names, ", "))
}

// Only returns the workload reduced to the operation with the given name.
func (w Workload) Only(name string) (Workload, error) {
	var names []string
	for _, s := range w.Mix {
		if s.Operation.String() == name {
			w.Mix = []Share{{s.Operation, wholeWorkload}}
			return w, nil
		}
		names = append(names, s.Operation.String())
	}
	return w, fmt.Errorf("unknown operation %q; the operations are %s", name, strings.Join(names, ", "))
}

// loading returns the workload that inserts the records.
func loading() Workload {
	return Workload{Name: "load", Mix: []Share{{Insert, wholeWorkload}}, Distribution: Uniform}
}

// draw picks a random operation from the mix.
func (w *Workload) draw(r *rand.Rand) Operation {
	if len(w.Mix) == 1 {
		return w.Mix[0].Operation
	}
	at := r.IntN(wholeWorkload)
	for _, s := range w.Mix {
		if at -= s.Percent; at < 0 {
			return s.Operation
		}
	}
	return w.Mix[len(w.Mix)-1].Operation
}
