package placement

import (
	"slices"
	"time"
)

// A new driver needs a full report from every node, and takes about ten seconds for a million
// ranges. If it requested them all at once, they would time out in its queue and be sent again
// without end, and heartbeats would wait behind them. It therefore requests a few at a time.
const (
	// maxRequestedRanges is the work of about a third of a second, well within a report's timeout.
	maxRequestedRanges = 32_768
	// fullReportTimeout is how long a request counts against that limit without an answer.
	fullReportTimeout = 2 * time.Second
)

// fullRequest is a full report that the driver has requested, and not yet received.
type fullRequest struct {
	node   *node
	ranges int
	at     time.Duration
}

// requestFull reports whether to request a full report from a node that leads this many ranges.
func (c *cluster) requestFull(n *node, ranges int) bool {
	if !n.wantFull {
		return false
	}
	c.fullRequests = slices.DeleteFunc(c.fullRequests, func(q fullRequest) bool {
		return !q.node.wantFull || q.node != n && c.now-q.at >= fullReportTimeout
	})
	requested := 0
	for i, q := range c.fullRequests {
		if requested += q.ranges; q.node == n { // its report may have more parts
			c.fullRequests[i].at = c.now
			return true
		}
	}
	if len(c.fullRequests) >= smallCluster && requested+ranges > maxRequestedRanges {
		return false
	}
	c.fullRequests = append(c.fullRequests, fullRequest{n, ranges, c.now})
	return true
}
