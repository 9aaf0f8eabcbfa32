package loadtest

import "time"

// Second reports one kind of operation over one reporting interval, by default a second. Its JSON
// format is stable: fields may be added, but are never changed or removed.
type Second struct {
	Type          string           `json:"type"`      // "second"
	Elapsed       float64          `json:"elapsed_s"` // since the end of the warm-up
	Operation     string           `json:"op"`
	Errors        int64            `json:"errors"` // in this second
	ErrorKinds    map[string]int64 `json:"error_kinds,omitempty"`
	Missing       int64            `json:"missing"`
	PerSecond     float64          `json:"ops_per_s"`
	CumulativeOps float64          `json:"cumulative_ops_per_s"`
	Latency
}

// OperationResult summarizes one kind of operation, or all of them.
type OperationResult struct {
	Operation  string           `json:"op"`
	Count      int64            `json:"count"`     // measured successes
	PerSecond  float64          `json:"ops_per_s"` // successes that ended in the window
	Errors     int64            `json:"errors"`
	ErrorKinds map[string]int64 `json:"error_kinds,omitempty"`
	Missing    int64            `json:"missing"` // reads that found nothing
	Rows       int64            `json:"rows,omitempty"`
	Latency
}

// Availability holds the longest periods without a success.
type Availability struct {
	Overall       Gap            `json:"overall"`
	Operations    map[string]Gap `json:"operations"`
	RangesKnown   bool           `json:"ranges_known"` // if false, Ranges are key buckets
	RangesAtStart int            `json:"ranges_at_start"`
	RangesAtEnd   int            `json:"ranges_at_end"` // 0 if unknown
	Ranges        []RangeGap     `json:"ranges"`        // longest gap first
}

// Result is the result of a run. Its JSON format is stable: fields may be added, but are never
// changed or removed.
type Result struct {
	Type          string            `json:"type"` // "result"
	Workload      string            `json:"workload"`
	Loop          string            `json:"loop"` // "closed" or "open"
	Rate          float64           `json:"rate"` // 0 for a closed loop
	Distribution  Distribution      `json:"distribution"`
	Started       time.Time         `json:"started"`
	Seconds       float64           `json:"seconds"` // excluding the warm-up
	WarmupSeconds float64           `json:"warmup_s"`
	Clients       int               `json:"clients"`
	Records       uint64            `json:"records"`
	ValueSize     int               `json:"value_size"`
	Seed          uint64            `json:"seed"`
	Operations    []OperationResult `json:"operations"`
	Total         OperationResult   `json:"total"`
	// Transactions, Bank, Tree and Watch are nil unless the workload uses them.
	Transactions *TransactionResult `json:"transactions,omitempty"`
	Bank         *BankResult        `json:"bank,omitempty"`
	Tree         *TreeResult        `json:"tree,omitempty"`
	Watch        *WatchResult       `json:"watch,omitempty"`
	WarmupErrors map[string]int64   `json:"warmup_errors,omitempty"`
	// ErrorExamples holds the first error of each kind.
	ErrorExamples map[string]string `json:"error_examples,omitempty"`
	// NeverStarted counts the open-loop operations that were due while no client was free.
	NeverStarted int64        `json:"never_started"`
	Availability Availability `json:"availability"`
	CPU          *CPU         `json:"cpu,omitempty"`
	Environment  Environment  `json:"environment"`
}
