package auth

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/server/internal/alarm"
)

const (
	// certCheckEvery is how often the node checks its certificates.
	certCheckEvery = time.Second
	// warnEvery is how often the log repeats an alarm that has not changed.
	warnEvery = 12 * time.Hour
)

// Monitor raises, clears and logs the TLS and certificate alarms until ctx is done.
func (m *Manager) Monitor(ctx context.Context, alarms *alarm.Set) error {
	type entry struct {
		text string
		at   time.Time
	}
	logged := map[string]entry{}
	for {
		now := time.Now()
		for _, a := range m.checkCertificates(now) {
			if a.Text == "" {
				if alarms.Clear(a.Name) {
					m.logger.Info("alarm cleared", "alarm", a.Name)
				}
				delete(logged, a.Name)
				continue
			}
			alarms.Raise(a.Name, a)
			if last := logged[a.Name]; last.text != a.Text || now.Sub(last.at) >= warnEvery {
				logged[a.Name] = entry{a.Text, now}
				m.logger.Warn("this node "+a.Text, "alarm", a.Name)
			}
		}
		if len(m.identities()) == 0 {
			ctxtime.Sleep(ctx, warnEvery) // without certificates, the alarms never change
		} else {
			ctxtime.Sleep(ctx, certCheckEvery)
		}
		if ctx.Err() != nil {
			return nil
		}
	}
}

// checkCertificates reloads the certificates and returns all their alarms. An inactive alarm has no
// text.
func (m *Manager) checkCertificates(now time.Time) []alarm.Alarm {
	text := func(before string, causes []string) string {
		causes = slices.DeleteFunc(causes, func(cause string) bool { return cause == "" })
		if len(causes) == 0 {
			return ""
		}
		return before + strings.Join(causes, "; ")
	}
	var invalid, expiring, usage, reload []string
	shedLeaders := false
	for _, id := range m.identities() {
		id.Recheck(now)
		c := id.Condition(now)
		invalid, expiring = append(invalid, c.Invalid), append(expiring, c.Expiring)
		usage, reload = append(usage, c.Usage), append(reload, c.Reload)
		// If new clients cannot connect to this node, it must not lead any range. That does not
		// apply to etcd clients, whose requests any node forwards to the leader.
		shedLeaders = shedLeaders || id == m.Identity && c.Invalid != ""
	}
	noTLS := ""
	if m.plaintext {
		noTLS = "accepts connections without TLS: restart it without --accept-plaintext when all nodes and clients have certificates"
	}
	return []alarm.Alarm{
		{
			Name: "certificate_invalid", Severity: alarm.Problem, ShedLeaders: shedLeaders,
			Text: text("has an invalid certificate, so new connections to it fail: ", invalid),
		},
		{Name: "certificate_expiring", Text: text("needs a renewed certificate: ", expiring)},
		{Name: "certificate_usage", Text: text("needs a different certificate: ", usage)},
		{
			Name: "certificate_reload",
			Text: text("keeps its previous certificates, and would not restart with the new ones: ", reload),
		},
		{Name: "no_tls", Text: noTLS},
		{Name: "client_certificate_expiring", Text: m.expiringUsers(now)},
	}
}

func (m *Manager) expiringUsers(now time.Time) string {
	if m.Identity == nil {
		return ""
	}
	users := m.Identity.ExpiringUsers(now)
	if len(users) == 0 {
		return ""
	}
	return "serves a client whose certificate expires " + strings.Join(users, ", ") +
		": renew it with \"flotilla cert renew DIR\" on the machine that has ca.key, and replace the client's file"
}
