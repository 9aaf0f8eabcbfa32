package monitoring

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
)

const (
	dashboardFile = "deploy/monitoring/dashboard.json"
	gridWidth     = 24

	// Cluster-wide series come from one node, which the node filter must not hide.
	ofCluster = `{job="$job"}`
	ofNodes   = `{job="$job", instance=~"$instance"}`
)

type object = map[string]any

// A panel is a chart or, if it has thresholds, a single number.
type panel struct {
	title, help, unit, expr, legend string
	thresholds                      []object
}

// steps returns thresholds: the first color applies below 1, and the second from there on.
func steps(below, from string) []object {
	return []object{{"color": below, "value": nil}, {"color": from, "value": 1}}
}

func numbers() []panel {
	bad, good := steps("green", "red"), steps("red", "green")
	driver := func(title, name, help string, thresholds []object) panel {
		return panel{title, help + " Unknown while no placement driver is running.", "short",
			"max(flotilla_placement_" + name + ofCluster + ")", "", thresholds}
	}
	return []panel{
		{"Nodes down", "Nodes that cannot be scraped or are not ready.", "short",
			`count(up` + ofCluster + `) - (sum(flotilla_ready` + ofCluster + `) or vector(0))`, "", bad},
		{"Placement driver", "1 if the system range has a quorum and its leader can be scraped.", "short",
			`max(flotilla_placement_drives` + ofCluster + `) or vector(0)`, "", good},
		driver("Unavailable ranges", "leaderless", "Ranges that need a leader and have none.", bad),
		driver("Under-replicated", "under_replicated", "Ranges with too few live replicas.",
			steps("green", "orange")),
		driver("Failures tolerated", "tolerates", "Node failures that every range can survive.",
			steps("orange", "green")),
		{"Alarms", "Active alarms; flotilla status explains them.", "short",
			`count(flotilla_alarm` + ofCluster + `) or vector(0)`, "", steps("green", "orange")},
	}
}

func rate(series string) string { return "rate(" + series + "[$__rate_interval])" }

func p99(by, name string) string {
	return fmt.Sprintf("histogram_quantile(0.99, sum by (%s, le) (%s))", by, rate(name+"_bucket"+ofNodes))
}

func charts() []panel {
	const node = "{{instance}}"
	failed := strings.Replace(ofNodes, "}", ", "+failures+"}", 1)
	return []panel{
		{title: "Native requests", unit: "reqps", legend: "{{verb}}",
			expr: "sum by (verb) (" + rate("flotilla_requests_total"+ofNodes) + ")"},
		{title: "Request latency, p99", unit: "s", legend: "{{verb}}",
			expr: p99("verb", "flotilla_request_seconds")},
		{title: "Failed requests", unit: "reqps", legend: "{{code}}",
			expr: "sum by (code) (" + rate("flotilla_requests_total"+failed) + ") or vector(0)"},
		{title: "Disk sync latency, p99", unit: "s", legend: node,
			expr: p99("instance", "flotilla_store_sync_seconds")},
		{title: "Disk space used", unit: "percentunit", legend: node,
			expr: "1 - flotilla_disk_free_bytes" + ofNodes + " / flotilla_disk_total_bytes" + ofNodes},
		{title: "Backup lag", unit: "s", legend: "{{target}}",
			expr: "max by (target) (flotilla_backup_lag_seconds" + ofCluster + ")"},
		{title: "Leaders", unit: "short", legend: node, expr: "flotilla_leaders" + ofNodes},
		{title: "Log entries applied", unit: "ops", legend: node,
			expr: rate("flotilla_raft_entries_applied_total" + ofNodes)},
		{title: "Elections", unit: "ops", legend: node,
			expr: rate("flotilla_elections_started_total" + ofNodes)},
		{title: "CPU cores", unit: "short", legend: node,
			expr: rate("process_cpu_seconds_total" + ofNodes)},
		{title: "Scheduling delay", unit: "s", legend: node,
			expr: "flotilla_cpu_scheduling_delay_seconds" + ofNodes},
		{title: "CPU throttling", unit: "percentunit", legend: node,
			expr: "flotilla_cpu_throttled_ratio" + ofNodes},
		{title: "Memory", unit: "bytes", legend: node, expr: "process_resident_memory_bytes" + ofNodes},
		{title: "Round trip to the slowest peer", unit: "s", legend: node,
			expr: "max by (instance) (flotilla_support_round_trip_seconds" + ofNodes + ")"},
		{title: "Loaded replicas, share of the limit", unit: "percentunit", legend: node,
			help: "At 100%, idle ranges become dormant. The limit is --max-loaded-replicas.",
			expr: "flotilla_replicas_loaded" + ofNodes + " / flotilla_replicas_loaded_limit" + ofNodes},
		{title: "Dormant replicas", unit: "short", legend: node,
			expr: "flotilla_replicas_dormant" + ofNodes},
		{title: "Replica loads", unit: "ops", legend: node,
			help: "Each load of a dormant replica costs its range an election.",
			expr: rate("flotilla_replica_loads_total" + ofNodes)},
	}
}

// chart returns the panel for one metric: a gauge as it is, a counter's rate, or a histogram's p99.
func (m metric) chart() panel {
	labels := append([]string{"instance"}, m.labels...)
	p := panel{
		title: strings.TrimPrefix(m.name, "flotilla_"), help: m.help, expr: m.name + ofNodes,
		legend: "{{" + strings.Join(labels, "}} {{") + "}}",
		unit:   map[string]string{"seconds": "s", "bytes": "bytes", "bytes per second": "Bps"}[m.unit],
	}
	switch m.kind {
	case "counter":
		p.title, p.expr = strings.TrimSuffix(p.title, "_total")+" per second", rate(p.expr)
		if p.unit == "bytes" {
			p.unit = "Bps"
		}
	case "histogram":
		p.title, p.expr = p.title+", p99", p99(strings.Join(labels, ", "), m.name)
	}
	if p.unit == "" {
		p.unit = "short"
	}
	return p
}

// A section is a collapsed row with a chart for each metric in one section of the reference.
type section struct {
	title  string
	panels []panel
}

func (c catalog) sections() []section {
	var all []section
	for _, m := range c {
		if !strings.HasPrefix(m.name, "flotilla_") {
			continue
		}
		if len(all) == 0 || all[len(all)-1].title != m.section {
			all = append(all, section{title: m.section})
		}
		last := &all[len(all)-1]
		last.panels = append(last.panels, m.chart())
	}
	return all
}

func (c catalog) panels() []panel {
	all := slices.Concat(numbers(), charts())
	for _, s := range c.sections() {
		all = append(all, s.panels...)
	}
	return all
}

func datasource() object { return object{"type": "prometheus", "uid": "${datasource}"} }

// A grid assigns IDs and positions to panels.
type grid struct{ id, y int }

func (g *grid) place(panels []panel, width, height int) []object {
	var placed []object
	perLine := gridWidth / width
	for i, p := range panels {
		g.id++
		target := object{"refId": "A", "expr": p.expr, "legendFormat": p.legend}
		defaults := object{"unit": p.unit}
		o := object{
			"id": g.id, "type": "timeseries", "title": p.title, "description": p.help,
			"datasource": datasource(), "targets": []object{target},
			"fieldConfig": object{"defaults": defaults, "overrides": []object{}},
			"gridPos": object{
				"x": i % perLine * width, "y": g.y + i/perLine*height, "w": width, "h": height,
			},
		}
		if p.thresholds != nil {
			// An instant query, so that a series that has ended does not show its last value.
			o["type"], target["instant"], defaults["noValue"] = "stat", true, "unknown"
			o["options"] = object{"graphMode": "none", "colorMode": "value"}
			defaults["thresholds"] = object{"mode": "absolute", "steps": p.thresholds}
			defaults["mappings"] = []object{{"type": "special", "options": object{
				"match": "null", "result": object{"text": "unknown", "color": "orange"},
			}}}
		}
		placed = append(placed, o)
	}
	g.y += (len(panels) + perLine - 1) / perLine * height
	return placed
}

func variables() []object {
	query := func(name, label, query string, multi bool) object {
		return object{
			"type": "query", "name": name, "label": label, "datasource": datasource(),
			"query": query, "refresh": 2, "sort": 1, "multi": multi, "includeAll": multi,
		}
	}
	nodes := query("instance", "Node", "label_values(up"+ofCluster+", instance)", true)
	nodes["allValue"], nodes["current"] = ".*", object{"text": "All", "value": "$__all"}
	return []object{
		{"type": "datasource", "name": "datasource", "label": "Data source", "query": "prometheus"},
		query("job", "Cluster", "label_values(flotilla_build_info, job)", false), nodes,
	}
}

func TestDashboardIsCurrent(t *testing.T) {
	c := readCatalog(t)
	for _, p := range c.panels() {
		if err := c.check(p.expr, p.legend); err != nil {
			t.Errorf("%s: %v", p.title, err)
		}
	}
	var g grid
	panels := append(g.place(numbers(), 4, 4), g.place(charts(), 8, 8)...)
	for _, s := range c.sections() {
		g.id++
		row := object{
			"id": g.id, "type": "row", "title": s.title, "collapsed": true,
			"gridPos": object{"x": 0, "y": g.y, "w": gridWidth, "h": 1},
		}
		g.y++
		next := g.y // a collapsed row takes no space for its panels
		row["panels"] = g.place(s.panels, 8, 7)
		panels, g.y = append(panels, row), next
	}
	text, err := json.MarshalIndent(object{
		"uid": "flotilla", "title": "Flotilla", "tags": []string{"flotilla"}, "schemaVersion": 39,
		"description": `Generated by "go test ./test/monitoring -update".`,
		"time":        object{"from": "now-1h", "to": "now"}, "refresh": "30s", "graphTooltip": 1,
		"templating": object{"list": variables()}, "panels": panels,
	}, "", " ")
	if err != nil {
		t.Fatal(err)
	}
	checkGenerated(t, dashboardFile, string(text)+"\n")
}
