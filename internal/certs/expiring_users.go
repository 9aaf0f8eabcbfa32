package certs

import (
	"bytes"
	"fmt"
	"slices"
	"time"
)

const (
	// minReportedAge keeps a command's brief connection from raising and clearing an alarm.
	minReportedAge = 5 * time.Second
	// A certificate that was issued for less than minReportedLifetime is presumably renewed by a
	// program. It would be reported all the time.
	minReportedLifetime = 48 * time.Hour
	// maxReportedUsers limits the length of the alarm.
	maxReportedUsers = 3
)

// ExpiringUsers describes the certificates of connected users that expire soon, earliest first.
// Nobody watches a service such as the backup agent, so its nodes warn on its behalf.
func (i *Identity) ExpiringUsers(now time.Time) (users []string) {
	for _, p := range i.open.matching(func(p *peerCert) bool {
		leaf := p.chain[0]
		return !p.node && now.Sub(p.since) >= minReportedAge && expiresSoon(leaf, now) &&
			leaf.NotAfter.Sub(leaf.NotBefore) >= minReportedLifetime
	}) {
		users = append(users, fmt.Sprintf("on %s for user %q", formatTime(p.chain[0].NotAfter), p.name()))
	}
	slices.Sort(users)
	users = slices.Compact(users)
	if more := len(users) - maxReportedUsers; more > 0 {
		users = append(users[:maxReportedUsers], fmt.Sprintf("later for %d more", more))
	}
	return users
}

// closeRenewed makes a client reconnect once its expiring certificate has been renewed, which ends
// the nodes' alarm. They would close these connections at the expiry anyway. A certificate of
// another CA or user is no renewal, and the nodes may not accept it yet.
func (i *Identity) closeRenewed(s *state, now time.Time) {
	leaf := s.pair.Leaf
	if i.serves || expiresSoon(leaf, now) {
		return
	}
	for conn := range i.open.matching(func(p *peerCert) bool {
		return expiresSoon(p.own, now) && nameOf(p.own) == nameOf(leaf) &&
			bytes.Equal(p.own.RawIssuer, leaf.RawIssuer) &&
			bytes.Equal(p.own.AuthorityKeyId, leaf.AuthorityKeyId)
	}) {
		_ = conn.Close()
	}
}
