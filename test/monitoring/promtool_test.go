package monitoring

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// promtool runs promtool with the given arguments, followed by a file that holds input.
func promtool(t *testing.T, input any, args ...string) {
	t.Helper()
	path, err := exec.LookPath("promtool")
	if err != nil && os.Getenv("FLOTILLA_REQUIRE_PROMTOOL") != "" {
		t.Fatalf("FLOTILLA_REQUIRE_PROMTOOL is set: %v", err)
	} else if err != nil {
		t.Skip("SKIPPED: no promtool in PATH; it comes with Prometheus")
	}
	if input != nil {
		file := filepath.Join(t.TempDir(), "input.yml")
		text, err := json.Marshal(input) // JSON is YAML
		if err == nil {
			err = os.WriteFile(file, text, 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
		args = append(args, file)
	}
	if out, err := exec.CommandContext(t.Context(), path, args...).CombinedOutput(); err != nil {
		t.Fatalf("promtool %q: %v\n%s", args, err, out)
	}
}

func TestPromtoolAcceptsRulesAndDashboardQueries(t *testing.T) {
	variables := strings.NewReplacer("$__rate_interval", "1m", "$job", "flotilla", "$instance", ".*")
	var rules []object
	for i, p := range readCatalog(t).panels() {
		rules = append(rules, object{"record": fmt.Sprint("panel", i), "expr": variables.Replace(p.expr)})
	}
	promtool(t, object{"groups": []object{{"name": "dashboard", "rules": rules}}},
		"check", "rules", "--lint-fatal", root+rulesFile)
}

// series maps a series, without job and instance, to its samples. There is one sample a minute.
// "V" is constant, "V+D" grows by D each minute, and "A B C" continues with its last element. The
// series is absent for "".
type series map[string]string

// healthy returns the series of a busy node that runs the placement driver.
func healthy() series {
	return series{
		"up": "1", "flotilla_ready": "1", "flotilla_placement_drives": "1",
		"flotilla_placement_leaderless": "0", "flotilla_placement_under_replicated": "0",
		"flotilla_placement_paused": "0", "flotilla_restores_unfinished": "0", nodeLive: "1",
		backupHealthy: "1", backupRestorable: "1", requests("ok"): "0+1000",
		requests("not-found"): "0+1000", requests("conflict"): "0+1000", requests("unavailable"): "0+1",
		"flotilla_store_read_only": "0", "flotilla_store_sync_stalled": "0",
		"flotilla_disk_free_bytes": "50", "flotilla_disk_total_bytes": "100",
		syncs("0.064"): "0+999", syncs("0.512"): "0+1000", syncs("+Inf"): "0+1000",
		comparisons("equal"): "0+1", comparisons("incomplete"): "0+1", comparisons("different"): "0",
		"flotilla_raft_replicas_halted_total": "0", "flotilla_certificate_valid_seconds": "31536000",
		"flotilla_clock_step_seconds": "0", "flotilla_clock_shut_out_seconds": "0",
		"flotilla_leases_held": "9", "flotilla_leases_led": "9", "flotilla_watch_behind_seconds": "1",
		"process_open_fds": "100", "process_max_fds": "1000",
		keyspace("size_bytes"): "70", keyspace("quota_bytes"): "100", keyspace("no_space"): "0",
		prefix("size_bytes"): "70", prefix("quota_bytes"): "100",
	}
}

const (
	nodeLive         = `flotilla_placement_node_live{node="n2"}`
	backupHealthy    = `flotilla_backup_healthy{backup="b",target="/backups"}`
	backupRestorable = `flotilla_backup_restorable{backup="b",target="/backups"}`
)

func requests(code string) string { return `flotilla_requests_total{verb="put",code="` + code + `"}` }
func syncs(le string) string      { return `flotilla_store_sync_seconds_bucket{le="` + le + `"}` }
func keyspace(name string) string { return `flotilla_keyspace_` + name + `{keyspace="orders"}` }
func prefix(name string) string   { return `flotilla_prefix_` + name + `{prefix="ads/"}` }
func comparisons(result string) string {
	return `flotilla_replica_comparisons_total{result="` + result + `"}`
}

func alarm(name, severity string) string {
	return `flotilla_alarm{name="` + name + `",severity="` + severity + `"}`
}

// without returns changes that remove all series except those given.
func without(kept series) series {
	changes := healthy()
	for name := range changes {
		changes[name] = kept[name]
	}
	return changes
}

// A scenario changes some series. Exactly the listed alerts must have fired by the given minute.
type scenario struct {
	name    string
	minutes int
	changes series
	alerts  string
}

func scenarios() []scenario {
	return []scenario{
		{"healthy", 65, nil, ""},
		{"restart", 20, series{
			"up": "1 0 1", "flotilla_ready": "1 stale 0 1", "flotilla_placement_drives": "1 0 1",
			"flotilla_placement_leaderless": "0 5 0", nodeLive: "1 0 0 1",
			"flotilla_placement_under_replicated": "0 5 5 5 0", "flotilla_leases_held": "9 0 9",
		}, ""},
		{"system range without quorum", 2, series{"flotilla_placement_drives": "0"}, "QuorumLost"},
		{"all nodes down", 3, without(series{"up": "0"}), "NodeDown QuorumLost"},
		{"restart without quorum", 6, without(series{"up": "1", "flotilla_ready": "0"}),
			"NodeNotReady QuorumLost"},
		{"no targets", 6, without(nil), "MetricsMissing"},
		{"range without quorum", 2, series{"flotilla_placement_leaderless": "1"}, "RangesUnavailable"},
		{"no repair", 31, series{"flotilla_placement_under_replicated": "1"}, "RangesUnderReplicated"},
		{"node cut off", 6, series{nodeLive: "0"}, "NodeUnreachable"},
		{"forgotten pause", 61, series{"flotilla_placement_paused": "1"}, "PlacementPaused"},
		{"overload", 8, series{requests("overloaded"): "0+500"}, "RequestsFailing"},
		{"backup behind", 11, series{backupHealthy: "0"}, "BackupBehind"},
		{"no base backup", 61, series{backupRestorable: "0"}, "BackupNotRestorable"},
		{"read-only", 16, series{"flotilla_cluster_mode": "1", "flotilla_cluster_mode_unfinished": "0"}, "WritesStopped"},
		{"stopped standby", 16, series{
			"flotilla_cluster_mode": "2", "flotilla_cluster_mode_unfinished": "0", "flotilla_standby_healthy": "0",
		}, "StandbyUnhealthy"},
		{"forgotten drill", 61, series{"flotilla_standby_drill": "1"}, "DrillNotEnded"},
		{"unprotected primary", 11, series{"flotilla_promoted_without_backup": "1"}, "PromotedWithoutBackup"},
		{"interrupted restore", 61, series{"flotilla_restores_unfinished": "1"}, "RestoreUnfinished"},
		{"disk filling", 11, series{"flotilla_disk_free_bytes": "10"}, "DiskFilling"},
		{"disk full", 2, series{"flotilla_store_read_only": "1"}, "DiskFull"},
		{"keyspace filling", 11, series{keyspace("size_bytes"): "90"}, "KeyspaceNearlyFull"},
		{"keyspace full", 2, series{keyspace("no_space"): "1"}, "KeyspaceFull"},
		{"prefix filling", 11, series{prefix("size_bytes"): "80"}, "PrefixNearlyFull"},
		{"prefix full", 2, series{prefix("size_bytes"): "100"}, "PrefixFull"},
		{"disk hangs", 2, series{"flotilla_store_sync_stalled": "1"}, "DiskStalled"},
		{"slow syncs", 13, series{syncs("0.064"): "0+900"}, "DiskSlow"},
		{"slower than other disks", 16, series{alarm("slow_disk", "warning"): "1"}, "DiskSlow"},
		{"corruption", 3, series{comparisons("different"): "0 0 1"}, "ReplicasDiffer"},
		{"halt", 3, series{"flotilla_raft_replicas_halted_total": "0 0 1"}, "ReplicaHalted"},
		{"disk error", 2, series{alarm("disk_error", "problem"): "1"}, "NodeProblem"},
		{"throttled", 16, series{alarm("cpu_throttled", "warning"): "1"}, "NodeShortOfCPU"},
		{"too many ranges in use", 16, series{alarm("replica_limit", "warning"): "1"},
			"ReplicaLimitExceeded"},
		{"no TLS", 16, series{alarm("no_tls", "warning"): "1"}, "NodeWarning"},
		{"old certificate", 16, series{"flotilla_certificate_valid_seconds": "86400"},
			"CertificateExpiring"},
		{"old CA", 16, series{alarm("certificate_expiring", "warning"): "1"}, "CertificateExpiring"},
		{"clock behind", 11, series{"flotilla_clock_step_seconds": "-60"}, "ClockWrong"},
		{"clock was ahead", 11, series{"flotilla_clock_shut_out_seconds": "3600"}, "ClockWrong"},
		{"UDP blocked", 11, series{"flotilla_leases_held": "0"}, "LeasesMissing"},
		{"slow watcher", 2, series{"flotilla_watch_behind_seconds": "400"}, "WatcherBehind"},
		{"connection leak", 11, series{"process_open_fds": "900"}, "FileLimitNear"},
	}
}

// input returns the scenario's series, and those of another application, which must raise no alert.
func (s scenario) input() []object {
	var in []object
	add := func(job string, all series) {
		for name, values := range all {
			if values == "" {
				continue
			}
			if last := values[strings.LastIndex(values, " ")+1:]; !strings.Contains(last, "+") {
				values += "+0"
			}
			name, labels, _ := strings.Cut(name, "{")
			in = append(in, object{
				"series": fmt.Sprintf(`%s{job=%q,instance="a:7081",%s`, name, job, cmp.Or(labels, "}")),
				"values": fmt.Sprint(values, "x", s.minutes),
			})
		}
	}
	all := healthy()
	maps.Copy(all, s.changes)
	add("flotilla", all)
	add("other", series{"up": "0", "process_open_fds": "999", "process_max_fds": "1000"})
	return in
}

func TestAlertsFireOnlyInTheirScenarios(t *testing.T) {
	c := readCatalog(t)
	var tests []object
	var covered []string
	for _, s := range scenarios() {
		in, want := s.input(), []object{}
		for _, o := range in {
			if err := c.check(o["series"].(string), ""); err != nil {
				t.Errorf("%s: %v", s.name, err)
			}
		}
		for name := range strings.FieldsSeq(s.alerts) {
			want = append(want, object{"labels": `{alertname="Flotilla` + name + `"}`, "value": 1})
			covered = append(covered, name)
		}
		tests = append(tests, object{
			"name": s.name, "interval": "1m", "input_series": in,
			"promql_expr_test": []object{{
				"expr":      `count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1d]))`,
				"eval_time": fmt.Sprint(s.minutes, "m"), "exp_samples": want,
			}},
		})
	}
	for _, a := range alerts() {
		if !slices.Contains(covered, a.name) {
			t.Errorf("no scenario fires %s", a.name)
		}
	}
	rules, err := filepath.Abs(root + rulesFile)
	if err != nil {
		t.Fatal(err)
	}
	promtool(t, object{"rule_files": []string{rules}, "evaluation_interval": "1m", "tests": tests},
		"test", "rules")
}
