package loadtest

import (
	"errors"
	"fmt"
	"math"
	"strings"
	"time"
)

// Config describes a run.
type Config struct {
	Workload     Workload
	Distribution Distribution // empty for the workload's default
	Clients      int          // maximum operations in flight
	// Duration is the measured time after the warm-up. If it is 0, Operations ends the run.
	Duration   time.Duration
	Operations int64 // maximum measured operations; 0 for no limit
	Warmup     time.Duration
	// Rate is the total operations per second. A positive rate selects the open loop.
	Rate         float64
	Records      uint64 // number of loaded records
	ValueSize    int    // bytes
	Compressible float64
	KeyPrefix    string
	OrderedKeys  bool
	Seed         uint64
	Timeout      time.Duration // per operation; timeouts of 1 s or more may run 5% over
	ReportEvery  time.Duration // interval between progress reports; 0 for one second
	ServerPIDs   []int         // processes whose CPU time is summed
	Txns         TxnConfig
	Watch        WatchConfig
	Environment  Environment
}

// TxnConfig describes the transactions of a run.
type TxnConfig struct {
	Accounts int     // number of accounts in the bank workload
	Hot      int     // number of hot accounts, which take part in half of the transfers
	Share    float64 // fraction of transactions in the txn workload
	Keys     int     // records per transaction in the txn workload
	Counters int     // number of counters in the objects and counters workloads
}

// Upper bounds for Config fields.
const (
	maxAccounts  = 1 << 20
	maxTxnKeys   = 64 // etcd allows 128 operations per transaction
	maxClients   = 1 << 17
	maxValueSize = 32 << 20
	maxRate      = 1e8
)

// Validate checks the configuration. Its error names the offending flags.
func (c *Config) Validate() error {
	var problems []string
	reject := func(wrong bool, format string, args ...any) {
		if wrong {
			problems = append(problems, fmt.Sprintf(format, args...))
		}
	}
	reject(c.Clients < 1 || c.Clients > maxClients, "--clients %d: must be from 1 to %d", c.Clients, maxClients)
	reject(c.Records < 1, "--records %d: must be at least 1", c.Records)
	reject(c.ValueSize < 0 || c.ValueSize > maxValueSize, "--value-size %d: must be from 0 to %d",
		c.ValueSize, maxValueSize)
	reject(!(c.Rate >= 0 && c.Rate <= maxRate), "--rate %v: must be from 0 (closed loop) to %v", c.Rate,
		float64(maxRate))
	reject(!(c.Compressible >= 0 && c.Compressible <= 1), "--compressible %v: must be from 0 to 1",
		c.Compressible)
	reject(min(c.Duration, c.Warmup, c.ReportEvery, c.Watch.CompactEvery) < 0,
		"durations must not be negative")
	reject(c.Operations < 0 || c.Operations > math.MaxInt32<<16, "--ops %d: out of range", c.Operations)
	reject(c.Timeout <= 0, "--timeout %v: must be positive", c.Timeout)
	reject(c.Duration == 0 && c.Operations == 0, "either --duration or --ops is required")
	switch c.distribution() {
	case Uniform, Zipfian, Latest:
	default:
		reject(true, "--distribution %q: must be zipfian, uniform or latest", c.Distribution)
	}
	t := &c.Txns
	switch c.Workload.Name {
	case BankWorkload:
		reject(t.Accounts < 2 || t.Accounts > maxAccounts, "--accounts %d: must be from 2 to %d", t.Accounts,
			maxAccounts)
		reject(t.Hot < 0 || t.Hot > t.Accounts, "--hot %d: must be from 0 to the number of accounts", t.Hot)
	case MultiGetWorkload, ScanWorkload:
		reject(c.Records < minRowRecords, "--records %d: must be at least %d", c.Records, minRowRecords)
		reject(c.OrderedKeys && c.Workload.Name == ScanWorkload, "--ordered-keys: this workload needs hashed keys")
	case TxnWorkload:
		reject(!(t.Share >= 0 && t.Share <= 1), "--share %v: must be from 0 to 1", t.Share)
		reject(t.Keys < 1 || t.Keys > maxTxnKeys, "--keys %d: must be from 1 to %d", t.Keys, maxTxnKeys)
		reject(uint64(max(t.Keys, 0)) > c.Records, "--keys %d: must not exceed the number of records (%d)", t.Keys,
			c.Records)
	case ObjectsWorkload, CountersWorkload:
		reject(t.Counters < 0 || t.Counters > maxTxnKeys, "--counters %d: must be from 0 to %d", t.Counters, maxTxnKeys)
		reject(c.OrderedKeys, "--ordered-keys: this workload needs hashed keys")
	case WatchWorkload, NodeLeasesWorkload:
		w := &c.Watch
		reject(w.Watchers < 0 || w.Watchers > maxClients, "--watchers %d: must be from 0 to %d", w.Watchers,
			maxClients)
		reject(w.Connections < 1, "--connections %d: must be at least 1", w.Connections)
		reject(c.ValueSize < markBytes, "--value-size %d: must be at least %d, to hold the header that identifies a change", c.ValueSize, markBytes)
	}
	if len(problems) > 0 {
		return errors.New(strings.Join(problems, "; "))
	}
	return nil
}

func (c *Config) distribution() Distribution {
	if c.Distribution == "" {
		return c.Workload.Distribution
	}
	return c.Distribution
}

func (c *Config) keys() keyspace { return keyspace{prefix: c.KeyPrefix, ordered: c.OrderedKeys} }

// loop returns "open" or "closed", for use in the output.
func (c *Config) loop() string {
	if c.Rate > 0 {
		return "open"
	}
	return "closed"
}
