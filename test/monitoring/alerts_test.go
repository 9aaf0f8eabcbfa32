package monitoring

import (
	"fmt"
	"strings"
	"testing"
)

const (
	rulesFile  = "deploy/monitoring/alerts.yml"
	runbook    = "docs/operate/monitoring.md"
	runbookURL = "https://github.com/flotilla-kv/flotilla/blob/main/" + runbook + "#runbook"

	critical = "critical"
	warning  = "warning"

	// up selects the nodes. Other series need no job matcher, because their names are Flotilla's.
	up = `up{job=~".*flotilla.*"}`
	// failures matches the result codes that do not occur in normal operation.
	failures = `code=~"unavailable|overloaded|read-only|unknown-outcome|internal"`
)

// An alert is a rule and its runbook line. The summary names labels as {{label}}.
type alert struct {
	name, severity, pending, expr string
	summary, action               string
	page                          string // the page in docs/operate that has the details
}

func alerts() []alert {
	return append(append(clusterAlerts(), diskAlerts()...), nodeAlerts()...)
}

// clusterAlerts are aggregated by job, so that they keep firing when the placement driver moves.
func clusterAlerts() []alert {
	return []alert{
		{"QuorumLost", critical, "1m",
			`count by (job) (` + up + `) unless on (job) flotilla_placement_drives == 1`,
			"No node of {{job}} reports a placement driver: the system range has lost quorum, or its leader cannot be scraped.",
			"Run `flotilla status`, and restart the nodes that are down. If their data is lost, run `flotilla recover`.",
			"recovery.md#loss-of-quorum"},
		{"RangesUnavailable", critical, "1m", `max by (job) (flotilla_placement_leaderless) > 0`,
			"Some ranges of {{job}} have no leader, so their keys are unavailable.",
			"Restart the nodes that `flotilla status` lists as down.", "recovery.md#loss-of-quorum"},
		{"RangesUnderReplicated", warning, "30m",
			`max by (job) (flotilla_placement_under_replicated) > 0`,
			"Lost replicas of {{job}} have not been replaced.",
			"`flotilla placement explain` gives the reason for a range. Add nodes or disk space, or resume placement.",
			"placement.md#node-failure"},
		{"NodeUnreachable", warning, "5m", `max by (job, node) (flotilla_placement_node_live) == 0`,
			"{{node}} of {{job}} does not report to the placement driver.",
			"If the node is running, check TCP and UDP to it in both directions. If it is gone for good, run `flotilla nodes decommission`.",
			"operations.md#firewall-rules"},
		{"PlacementPaused", warning, "1h", `max by (job) (flotilla_placement_paused) == 1`,
			"Placement is paused in {{job}}, so lost replicas are not replaced.",
			"Run `flotilla placement resume` when the maintenance is over.", "placement.md#pause-placement"},
		{"RequestsFailing", critical, "5m",
			`sum by (job) (rate(flotilla_requests_total{` + failures + `}[5m])) / sum by (job) (rate(flotilla_requests_total[5m])) > 0.05`,
			"More than 5% of the requests to {{job}} fail.",
			"Run `flotilla status`, and then `flotilla top` and `flotilla clients` to look for overload.",
			"diagnose.md#by-symptom"},
		{"BackupBehind", critical, "10m", `min by (job, backup, target) (flotilla_backup_healthy) == 0`,
			"The backup to {{target}} is behind, or its agent reports a problem.",
			"`flotilla status` gives the cause. Restart the agent, or run `flotilla backup stop` if the backup is not wanted.",
			"backup.md#monitoring-and-verifying"},
		{"BackupNotRestorable", warning, "1h",
			`min by (job, backup, target) (flotilla_backup_restorable) == 0`,
			"The backup to {{target}} cannot restore the present.",
			"Run `flotilla status`, which names the cause. The first upload of a large cluster may take this long.",
			"backup.md#monitoring-and-verifying"},
		{"RestoreUnfinished", warning, "1h", `max by (job) (flotilla_restores_unfinished) > 0`,
			"A restore into {{job}} has not finished, so its data is incomplete.",
			"If the restore was interrupted, run the same command again.", "restore.md#resuming"},
		{"WritesStopped", warning, "15m", `max by (job) (flotilla_cluster_mode + flotilla_cluster_mode_unfinished) > 0 unless on (job) flotilla_standby_healthy`,
			"{{job}} is read-only or offline.",
			"`flotilla mode` shows who has stopped it, and how to reopen it.", "standby.md#stop-writes"},
		{"StandbyUnhealthy", warning, "5m", `min by (job) (flotilla_standby_healthy) == 0`,
			"The standby {{job}} is behind, has stopped, or lacks its first copy.",
			"Run `flotilla health` there, which names the cause.", "standby.md#monitoring"},
		{"DrillNotEnded", warning, "1h", `max by (job) (flotilla_standby_drill) > 0`,
			"The standby {{job}} is still in a drill, and does not follow the primary.",
			"End the drill with `flotilla standby run --replace`.", "standby.md#monitoring"},
		{"PromotedWithoutBackup", critical, "10m", `max by (job) (flotilla_promoted_without_backup) > 0`,
			"{{job}} has been promoted, and has no backup.",
			"Run `flotilla backup init` and `flotilla backup run` for it.", "standby.md#monitoring"},
		{"MetricsMissing", warning, "5m", `absent(` + up + `)`,
			"Prometheus scrapes no Flotilla node.",
			"Check service discovery, and that the name of the scrape job contains `flotilla`.", ""},
	}
}

func diskAlerts() []alert {
	return []alert{
		{"DiskFull", critical, "1m", `flotilla_store_read_only == 1`,
			"{{instance}} rejects new data, because its disk is nearly full.",
			"Enlarge the disk, add nodes, or delete data.", "disks.md#full-disk"},
		{"DiskFilling", warning, "10m", `flotilla_disk_free_bytes / flotilla_disk_total_bytes < 0.15`,
			"{{instance}} has less than 15% of its disk free.",
			"Enlarge the disk, add nodes, or delete data.", "disks.md#full-disk"},
		{"PrefixNearlyFull", warning, "10m",
			`max by (job, prefix) (flotilla_prefix_size_bytes / flotilla_prefix_quota_bytes) >= 0.8`,
			"The prefix {{prefix}} of {{job}} uses 80% of its quota or more.",
			"Run `flotilla usage`. Delete data, or raise the quota with `flotilla quota set`.",
			"teams.md#a-full-prefix"},
		{"PrefixFull", critical, "1m",
			`max by (job, prefix) (flotilla_prefix_size_bytes / flotilla_prefix_quota_bytes) >= 1`,
			"The prefix {{prefix}} of {{job}} has reached its quota, and refuses new data.",
			"Run `flotilla usage`. Delete data, or raise the quota with `flotilla quota set`.",
			"teams.md#a-full-prefix"},
		{"KeyspaceNearlyFull", warning, "10m",
			`max by (job, keyspace) (flotilla_keyspace_size_bytes / flotilla_keyspace_quota_bytes) > 0.8`,
			"The etcd keyspace {{keyspace}} of {{job}} uses more than 80% of its quota.",
			"Run `flotilla etcd compact`, or set `--retention` or a larger `--quota` with `flotilla etcd create`.",
			"../guide/etcd.md#keyspaces"},
		{"KeyspaceFull", critical, "1m", `max by (job, keyspace) (flotilla_keyspace_no_space) == 1`,
			"The etcd keyspace {{keyspace}} of {{job}} has exceeded its quota, and rejects puts.",
			"Compact it or raise its quota, and then run `etcdctl defrag` and `etcdctl alarm disarm`.",
			"../guide/etcd.md#keyspaces"},
		{"DiskStalled", critical, "1m", `flotilla_store_sync_stalled == 1`,
			"A disk sync on {{instance}} hangs.",
			"Check the disk and `dmesg`. If this recurs, replace the node.", "disks.md#disk-errors"},
		{"DiskSlow", warning, "10m",
			`histogram_quantile(0.99, rate(flotilla_store_sync_seconds_bucket[5m])) > 0.1 or on (job, instance) max by (job, instance) (flotilla_alarm{name="slow_disk"})`,
			"Syncs on {{instance}} take over 100 ms at the 99th percentile, or much longer than on other nodes.",
			"Move other write-heavy workloads off the disk, or replace it. `flotilla slow` shows the effect on requests.",
			"disks.md#slow-disk"},
		{"ReplicasDiffer", critical, "0m",
			`sum by (job, instance) (increase(flotilla_replica_comparisons_total{result=~"different|undecided"}[1h])) > 0`,
			"{{instance}} found replicas of a range that hold different data.",
			"Run `flotilla status`. A node that differs from the majority repairs itself or stops: keep its files for analysis, and check its disk and memory.",
			"disks.md#self-repair"},
		{"ReplicaHalted", warning, "0m", `increase(flotilla_raft_replicas_halted_total[1h]) > 0`,
			"A replica on {{instance}} halted after an error.",
			"The node's log has the reason, which is often a disk error.", "disks.md#disk-errors"},
	}
}

func nodeAlerts() []alert {
	return []alert{
		{"NodeDown", critical, "2m", up + ` == 0`,
			"{{instance}} is down, or cannot be scraped.",
			"Read the node's log and restart it. If its data is lost, replace it.",
			"operations.md#replace-a-node"},
		{"NodeNotReady", critical, "5m", `flotilla_ready == 0`,
			"{{instance}} is running, but does not serve requests.",
			"The node's log and `/readyz` say what it is waiting for.", "operations.md#check-health"},
		{"NodeProblem", critical, "1m", `max by (job, instance, name) (flotilla_alarm{severity="problem"})`,
			"{{instance}} has raised the alarm {{name}}.",
			"`flotilla status` gives the cause and the remedy.", "operations.md#check-health"},
		{"NodeShortOfCPU", warning, "10m",
			`max by (job, instance) (flotilla_alarm{name=~"cpu_starved|cpu_throttled"})`,
			"{{instance}} is starved of CPU time, or throttled.",
			"Free the machine's cores, or raise the CPU limit.", "diagnose.md#findings"},
		{"ReplicaLimitExceeded", warning, "15m",
			`max by (job, instance) (flotilla_alarm{name="replica_limit"})`,
			"{{instance}} uses more ranges than --max-loaded-replicas allows in memory.",
			"`flotilla status` gives the cause. Raise `--max-loaded-replicas`, or add memory or nodes.",
			"sizing.md#many-ranges"},
		{"NodeWarning", warning, "15m",
			`max by (job, instance, name) (flotilla_alarm{severity="warning", name!~"slow_disk|cpu_starved|cpu_throttled|certificate_expiring|replica_limit"})`,
			"{{instance}} has raised the warning {{name}}.",
			"`flotilla status` gives the cause and the remedy.", "operations.md#check-health"},
		{"CertificateExpiring", warning, "15m",
			`flotilla_certificate_valid_seconds < 30 * 86400 or on (job, instance) max by (job, instance) (flotilla_alarm{name="certificate_expiring"})`,
			"A certificate of {{instance}} expires within 30 days.",
			"Run `flotilla cert renew`, and copy the new files to the node.", "security.md#renewing"},
		{"ClockWrong", warning, "10m",
			`abs(flotilla_clock_step_seconds) + flotilla_clock_shut_out_seconds > 0`,
			"The clock of {{instance}} disagrees with the cluster's time.",
			"Fix the machine's time synchronization.", ""},
		{"LeasesMissing", warning, "10m", `flotilla_leases_held < flotilla_leases_led`,
			"{{instance}} leads ranges without a lease, so reads are slower.",
			"Check for lost UDP packets. On slow links, raise `--support-duration`.",
			"operations.md#high-latency-links"},
		{"WatcherBehind", warning, "1m", `flotilla_watch_behind_seconds > 300`,
			"A watcher on {{instance}} is more than 5 minutes behind.",
			"Fix the application that reads too slowly. Its watch fails when it is `--gc-window` behind.",
			"../guide/watch.md"},
		{"FileLimitNear", warning, "10m",
			`process_open_fds / process_max_fds > 0.8 and on (job, instance) flotilla_ready`,
			"{{instance}} uses more than 80% of its open file limit.",
			"Raise the limit, or find the client with many connections with `flotilla clients`.",
			"../reference/limits.md"},
	}
}

func TestAlertRulesAreCurrent(t *testing.T) {
	c := readCatalog(t)
	var b strings.Builder
	b.WriteString("# Prometheus alert rules for Flotilla: see " + runbook + ".\n" +
		"# Generated by \"go test ./test/monitoring -update\". Do not edit.\n" +
		"groups:\n  - name: flotilla\n    rules:\n")
	for _, a := range alerts() {
		if err := c.check(a.expr, a.summary); err != nil {
			t.Errorf("%s: %v", a.name, err)
		}
		fmt.Fprintf(&b, "      - alert: Flotilla%s\n        expr: %s\n", a.name, a.expr)
		if a.pending != "0m" {
			fmt.Fprintf(&b, "        for: %s\n", a.pending)
		}
		fmt.Fprintf(&b, "        labels:\n          severity: %s\n        annotations:\n", a.severity)
		fmt.Fprintf(&b, "          summary: %q\n          runbook: %q\n          runbook_url: %s\n",
			templated.ReplaceAllString(a.summary, "{{ $$labels.$1 }}"), a.action, runbookURL)
	}
	checkGenerated(t, rulesFile, b.String())
}

func TestRunbookIsCurrent(t *testing.T) {
	const begin, end = "<!-- runbook -->\n", "<!-- end -->\n"
	before, rest, _ := strings.Cut(read(t, runbook), begin)
	_, after, ok := strings.Cut(rest, end)
	if !ok {
		t.Fatalf("%s lacks %q or %q", runbook, begin, end)
	}
	var b strings.Builder
	b.WriteString("| Alert | Severity | After | Meaning | What to do |\n|---|---|---|---|---|\n")
	for _, a := range alerts() {
		if a.page != "" {
			a.action += " [Details](" + a.page + ")"
		}
		fmt.Fprintf(&b, "| `Flotilla%s` | %s | %s | %s | %s |\n", a.name, a.severity, a.pending,
			templated.ReplaceAllString(a.summary, "*$1*"), a.action)
	}
	checkGenerated(t, runbook, before+begin+b.String()+end+after)
}
