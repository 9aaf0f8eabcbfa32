// Package alarm records problems on a running node, such as a damaged disk, an expired certificate
// or a risky setting. The code that detects a condition raises an alarm. Status, health, metrics
// and placement read the set of alarms, so they need not know about individual conditions.
package alarm

import (
	"cmp"
	"slices"
	"sync"
)

// Severity determines whether an alarm makes the cluster unhealthy.
type Severity int

const (
	// Warning is shown in the status, but does not affect the cluster's health.
	Warning Severity = iota
	// Problem makes the cluster degraded, so that health checks fail.
	Problem
)

// String returns "warning" or "problem".
func (s Severity) String() string {
	if s == Problem {
		return "problem"
	}
	return "warning"
}

// Alarm is one condition of a node.
type Alarm struct {
	// Name identifies the condition, such as "slow_disk". Raise sets it. It is a metric label, so
	// it comes from a fixed set.
	Name string
	// Text gives the cause and the remedy. The status prints it after the node's name, so it
	// begins with a verb: "has a slow disk: ...".
	Text     string
	Severity Severity
	// ShedLeaders makes the placement driver transfer the node's leaderships to other nodes and
	// assign it no new ones.
	ShedLeaders bool
	// Late means that the node is so short of CPU time that it may seem down or cut off.
	Late bool
	// Others lists the other nodes that Text is about.
	Others []uint64
	// Command finishes the recovery that Text is about.
	Command string
}

// Set holds the active alarms of a node. The zero value is empty. It is safe for concurrent use.
type Set struct {
	mu     sync.Mutex
	active map[string]Alarm
}

// Raise activates or updates an alarm. It reports whether the alarm is new, so that a caller that
// checks periodically can log it once.
func (s *Set) Raise(name string, a Alarm) (isNew bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.active == nil {
		s.active = map[string]Alarm{}
	}
	_, active := s.active[name]
	a.Name = name
	s.active[name] = a
	return !active
}

// Clear ends an alarm, and reports whether it was active.
func (s *Set) Clear(name string) (wasActive bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	_, wasActive = s.active[name]
	delete(s.active, name)
	return wasActive
}

// Active returns the active alarms, ordered by name.
func (s *Set) Active() []Alarm {
	s.mu.Lock()
	defer s.mu.Unlock()
	var all []Alarm
	for _, a := range s.active {
		all = append(all, a)
	}
	slices.SortFunc(all, func(a, b Alarm) int { return cmp.Compare(a.Name, b.Name) })
	return all
}

// ShedsLeaders reports whether any active alarm makes the node unfit to lead.
func (s *Set) ShedsLeaders() bool {
	return slices.ContainsFunc(s.Active(), func(a Alarm) bool { return a.ShedLeaders })
}
