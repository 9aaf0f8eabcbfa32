package process

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

// repairTimeout is generous because an agent looks for damaged objects only once a minute.
const repairTimeout = 4 * time.Minute

// run runs a command of the administrator. If it blames the S3 server, that is started again.
func (d *drill) run(args ...string) result {
	r := d.Flotilla(args...)
	d.logf("$ flotilla %s\n%.1500s%.3000s[exit code %d]", strings.Join(args, " "), r.Stdout, r.Stderr, r.Code)
	d.restartS3IfBlamed(r)
	return r
}

func (d *drill) restartS3IfBlamed(r result) {
	if d.s3Down && outputMatches(r, regexp.QuoteMeta(strings.TrimPrefix(d.s3.Endpoint, "http://"))) {
		d.logf("starting the S3 server")
		d.s3.Restart()
		d.s3Down = false
	}
}

// runKilled kills a command after a number of steps. The exit code is then negative.
func (d *drill) runKilled(steps int, args ...string) result {
	r, _ := interruptTrial{cluster: d.cluster, args: args}.runInterruptible(d.t, strconv.Itoa(steps))
	d.logf("$ flotilla %s, for at most %d steps\n%.1500s%.3000s[exit code %d]",
		strings.Join(args, " "), steps, r.Stdout, r.Stderr, r.Code)
	d.restartS3IfBlamed(r)
	return r
}

// runLong runs a command that has about the given number of steps. One run in two is killed.
func (d *drill) runLong(steps int, args ...string) result {
	if d.random.IntN(2) == 0 {
		return d.runKilled(1+d.random.IntN(steps), args...)
	}
	return d.run(args...)
}

// runbook returns the arguments of a command that the runbook gives, with its examples replaced.
func (d *drill) runbook(command string, examples ...string) []string {
	d.t.Helper()
	if !regexp.MustCompile("[$`] ?" + regexp.QuoteMeta(command) + "[\n`]").MatchString(textOf(d.t, runbookPage)) {
		d.t.Fatalf("the runbook does not give the command %q", command)
	}
	return strings.Fields(strings.NewReplacer(examples...).Replace(command))[1:]
}

// until repeats a step until it returns nil.
func (d *drill) until(what string, step func() error) {
	d.t.Helper()
	for end := time.Now().Add(repairTimeout); ; time.Sleep(time.Second) {
		err := step()
		if err == nil {
			return
		}
		if time.Now().After(end) {
			d.t.Fatalf("timed out waiting for %s: %v", what, err)
		}
	}
}

func failure(r result) error {
	if r.Code != 0 {
		return fmt.Errorf("exit code %d: %s%s", r.Code, r.Stdout, r.Stderr)
	}
	return nil
}

func (d *drill) repair() {
	if !slices.ContainsFunc(d.Nodes, func(p *process) bool { return exists(p.Data) }) {
		d.restoreSite()
	}
	d.awaitHealth()
	if d.deleted {
		d.followStatusUntil("the deletion to be undone", d.undelete)
	}
	if d.importLine != nil {
		d.finishImport()
	}
	d.awaitHealth()
	d.log.awaitWrites()
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

func (d *drill) checkCluster(claim string) {
	d.t.Helper()
	d.log.check(claim, d.log.readCluster)
}

func (d *drill) awaitHealth() {
	d.followStatusUntil("health", func() error { return failure(d.Flotilla("health")) })
	d.checkCluster("health succeeded")
}

// followStatusUntil does what flotilla status says, until done returns nil.
func (d *drill) followStatusUntil(what string, done func() error) {
	d.t.Helper()
	var shown string
	d.until(what, func() error {
		status := d.Flotilla("status", "--timeout", "3s")
		text := regexp.MustCompile(`(?s)\nNODE .*`).ReplaceAllString(status.Stdout, "\n") + status.Stderr
		if outline := regexp.MustCompile(`[\d.]+\w*`).ReplaceAllString(text, ""); outline != shown {
			d.logf("$ flotilla status\n%s", text)
			shown = outline
		}
		d.restartS3IfBlamed(status)
		d.startMachines(text, status.Code != 0)
		d.followAdvice(text)
		return done()
	})
}

// startMachines starts the nodes and the agent that status misses, unless their data is lost.
func (d *drill) startMachines(status string, noNodeResponds bool) {
	for _, p := range d.Nodes {
		missed := regexp.MustCompile(`start n\d+ \(` + regexp.QuoteMeta(p.Listen)).MatchString(status)
		if (missed || noNodeResponds) && !isRunning(p) && exists(p.Data) {
			d.logf("starting %s", nodeName(d.t, p))
			d.start(p)
		}
	}
	if strings.Contains(status, "no agent running") && !slices.ContainsFunc(d.agents, isRunning) {
		d.logf("starting an agent")
		d.addAgent()
	}
}

func (d *drill) followAdvice(status string) {
	find := func(pattern string) string {
		if m := regexp.MustCompile(pattern).FindStringSubmatch(status); m != nil {
			return m[len(m)-1]
		}
		return ""
	}
	areLost := func(names string) bool {
		list := strings.FieldsFunc(names, func(r rune) bool { return r == ',' || r == ' ' })
		return len(list) > 0 && !slices.ContainsFunc(list, func(name string) bool {
			_, lost := d.lost[name]
			return !lost
		})
	}
	finish := find(`finish the recovery(?:, unless it is still running)?: flotilla ([^;\n]*)`)
	gone := find(`permanently lost: flotilla recover --gone (\S+)`)
	leaving := find(`if permanently lost: flotilla nodes decommission((?: n\d+)+)`)
	switch {
	case d.clocksWrong && find(`correct them`) != "":
		d.logf("correcting the clocks")
		d.setClocks(0)
		d.clocksWrong = false
	case finish != "":
		d.applyRecovery(strings.Fields(finish))
	case areLost(gone):
		d.planRecovery(gone)
	case areLost(leaving):
		d.run(strings.Fields("nodes decommission" + leaving)...)
	case find(`new node with --join|add \d+ nodes?`) != "" && d.addNodes():
	case find(`flotilla clock sync`) != "" && !d.clocksWrong && !slices.ContainsFunc(d.Nodes, isDown):
		if d.runLong(10, "clock", "sync").Code == 0 {
			d.checkCluster("clock sync succeeded")
		}
	}
}

func isDown(p *process) bool { return !isRunning(p) }

// addNodes replaces the lost machines that are off, and reports whether there were any.
func (d *drill) addNodes() (added bool) {
	for name, p := range d.lost {
		if p != nil && p != d.corrupt {
			d.logf("starting a new node in place of %s", name)
			d.start(p)
			d.lost[name], added = nil, true
		}
	}
	return added
}

// planRecovery follows the runbook's section on a lost majority.
func (d *drill) planRecovery(gone string) {
	if p := d.corrupt; p != nil {
		d.logf("stopping the damaged node")
		d.replaceDisk(p)
		d.corrupt = nil
	}
	command := d.runbook("flotilla recover --gone n2,n3", "n2,n3", gone)
	r := d.run(slices.Concat(command, []string{"-o", "json"})...)
	if r.Code != 0 && outputMatches(r, "--no-backup") {
		command = append(command, "--no-backup")
		r = d.run(slices.Concat(command, []string{"-o", "json"})...)
	}
	if r.Code != 0 {
		return
	}
	var plan recoveryPlan
	d.must(json.Unmarshal([]byte(r.Stdout), &plan))
	if plan.ID == "" {
		return
	}
	d.log.excuse(func(key string, v client.Version) bool {
		if !strings.HasPrefix(key, etcdPrefix) {
			return !plan.promises(key, v)
		}
		for _, s := range plan.Spans {
			if s.Keyspace == drillKeyspace {
				return v > s.LostAfter.Version
			}
		}
		return false
	})
	d.stopBank()
	d.log.partialTransactions = outputMatches(r, "A transaction .* may survive in part")
	d.applyRecovery(append(command, "--apply", plan.ID))
}

func (d *drill) applyRecovery(command []string) {
	command = append(command, "--save", d.t.TempDir())
	if d.losingSite {
		d.losingSite = d.runKilled(1+d.random.IntN(12), command...).Code > 0
		return
	}
	r := d.runLong(20, command...)
	if r.Code != 0 {
		return
	}
	d.checkCluster("recover succeeded")
	d.addNodes() // the runbook's next step
	whole := regexp.MustCompile(`every transaction whole.*: flotilla (restore .*)`).FindStringSubmatch(r.Stdout)
	if whole != nil && d.random.IntN(2) == 0 {
		d.awaitHealth()
		d.stopApplications()
		d.restoreAll(strings.Fields(whole[1]))
		d.log.partialTransactions = false
		d.checkCluster("the restore made every transaction whole")
		d.startApplications()
	}
}

// restoreSite follows the runbook's section on a lost site.
func (d *drill) restoreSite() {
	d.stopApplications()
	verify := d.runbook("flotilla backup verify")
	for wasDown := true; wasDown; d.run(verify...) {
		wasDown = d.s3Down
	}
	d.setClocks(0)
	d.clocksWrong, d.lost = false, map[string]*process{}
	d.createSite()
	d.log.connect()
	d.restoreAll(d.runbook("flotilla restore --take-over"))
	d.backups = append(d.backups, d.backup)
	d.useBackup("prod-2")
	d.must(failure(d.run(d.runbook("flotilla backup init --backup s3://acme/prod-2",
		"s3://acme/prod-2", d.s3.URL(d.backup))...)))
	d.addAgent()
	d.startApplications()
}

// restoreResult is part of the JSON output of flotilla restore.
type restoreResult struct {
	Version    client.Version `json:"version,string"`
	Incomplete bool
	Warnings   []string
	Missing    []struct {
		Kind           string
		StartHex       string `json:"start_hex"`
		EndHex         string `json:"end_hex"`
		After, Through versioned
	}
}

// lacks reports whether the restore has said that a write may be missing.
func (r *restoreResult) lacks(key string, v client.Version) bool {
	at, inEtcd := hex.EncodeToString([]byte(key)), strings.HasPrefix(key, etcdPrefix)
	for _, m := range r.Missing {
		inSpan := m.Kind == "keys" && !inEtcd && m.StartHex <= at && (at < m.EndHex || m.EndHex == "")
		switch {
		case inSpan && m.After.Version < v && v <= m.Through.Version:
			return true
		case m.Kind != "keys" && inEtcd && m.After.Version < v: // v is only an upper bound
			return true
		case inSpan && m.After.Version < v && strings.HasPrefix(key, "user/"): // so is the deletion's
			return true
		}
	}
	return v > r.Version
}

// restoreAll repeats a full restore until it ends. It adds the flags that an error advises.
func (d *drill) restoreAll(command []string) {
	command = append(command, "-o", "json")
	// A cluster that is healthy after a kill must be untouched or complete. It is checked when the
	// restore has said what is lost.
	var healthy []map[string]storedKey
	d.until("the restore", func() error {
		r := d.runLong(15, command...)
		var got restoreResult
		switch {
		case r.Code < 0:
			if d.Flotilla("health").Code == 0 {
				data, err := d.log.readCluster()
				if d.must(err); len(data) > 0 {
					healthy = append(healthy, data)
				}
			}
			return errors.New("it was killed")
		case json.Unmarshal([]byte(r.Stdout), &got) != nil:
			for _, flag := range []string{"--salvage", "--replace"} {
				if outputMatches(r, flag) && !slices.Contains(command, flag) {
					command = append(command, flag)
				}
			}
			advice := regexp.MustCompile(`choose that state with (--at \d+)`)
			if at := advice.FindStringSubmatch(r.Stderr); at != nil {
				command = append(command, strings.Fields(at[1])...)
			}
			return failure(r)
		case (r.Code != 0) != got.Incomplete || r.Code == 0 && len(got.Missing) > 0:
			d.t.Fatalf("the exit code is %d, but the result is %+v", r.Code, got)
		case got.Incomplete && d.Flotilla("health").Code == 0:
			d.t.Fatal("health succeeds after an incomplete restore")
		case got.Incomplete:
			d.must(failure(d.run(d.runbook("flotilla restore --abandon")...)))
		}
		d.log.excuse(got.lacks)
		d.log.lateExpiry = d.log.lateExpiry || outputMatches(r, "expire.* late")
		d.log.partialTransactions = d.log.partialTransactions || len(got.Missing) > 0
		for _, data := range healthy {
			maps.DeleteFunc(data, func(key string, _ storedKey) bool { return strings.HasPrefix(key, "ttl/short") })
			d.log.check("health succeeded after a kill", func() (map[string]storedKey, error) { return data, nil })
		}
		d.checkCluster("restore ended")
		return nil
	})
}

// undelete follows the runbook's section on a deleted prefix.
func (d *drill) undelete() error {
	if strings.TrimSpace(d.Flotilla("kv", "count", "--prefix", "user/").Stdout) == strconv.Itoa(drillUsers) {
		d.logf("the deletion has been lost or undone")
		d.log.setDeletion("user/", loggedOp{})
		return nil
	}
	var err error
	for _, backup := range append(d.backups, d.backup) {
		in := []string{"--backup", d.s3.URL(backup)}
		r := d.run(append(d.runbook("flotilla backup history --prefix user/"), in...)...)
		moments := regexp.MustCompile(`--at (\d+)`).FindAllStringSubmatch(r.Stdout, -1)
		if err = failure(r); len(moments) == 0 {
			// The backup may have ended before the deletion, and have started a new timeline after it.
			r = d.run(append(d.runbook("flotilla backup ls"), append(in, "-o", "json")...)...)
			var ls struct {
				Intervals []struct {
					To versioned
				}
			}
			if json.Unmarshal([]byte(r.Stdout), &ls) != nil || len(ls.Intervals) < 2 {
				continue
			}
			moments = [][]string{{"", fmt.Sprint(uint64(ls.Intervals[0].To.Version))}}
		}
		restore := func(flag string) result {
			const example = "471414392496848895"
			command := d.runbook("flotilla restore --prefix user/ --at "+example+" "+flag,
				example, moments[len(moments)-1][1])
			for {
				if r := d.runLong(5, append(command, in...)...); r.Code >= 0 {
					return r
				}
			}
		}
		d.log.setDeletion("user/", loggedOp{attempted: true})
		if r = restore("--undelete"); outputMatches(r, "--replace") {
			r = restore("--replace")
		}
		if err = failure(r); err == nil {
			d.log.setDeletion("user/", loggedOp{})
			d.checkCluster("the restore of the prefix succeeded")
			break
		}
	}
	return err
}

// finishImport repeats the killed import. Until then its keyspace must not serve a part of the keys.
func (d *drill) finishImport() {
	count := func() (int64, error) {
		ctx, cancel := context.WithTimeout(d.t.Context(), 5*time.Second)
		defer cancel()
		r, err := d.log.readKeyspace(ctx, importedKeyspace, true)
		return r.GetCount(), err
	}
	n, err := count()
	if err == nil && n != 0 && n != importedKeys {
		d.t.Fatalf("an unfinished import serves %d of %d keys", n, importedKeys)
	}
	if n != importedKeys {
		d.must(failure(d.run(d.importLine...)))
	}
	if n, err := count(); err != nil || n != importedKeys {
		d.t.Fatalf("the import succeeded with %d of %d keys: %v", n, importedKeys, err)
	}
}

// checkTheBackup waits until the backup restores the present again, and compares that with the log.
func (d *drill) checkTheBackup() {
	d.stopApplications()
	last, err := d.log.client.Put(d.t.Context(), []byte("now"), nil)
	d.must(err)
	native, snapshot := filepath.Join(d.dir, "keys.jsonl"), filepath.Join(d.dir, "keyspace.db")
	at := []string{"restore", "--at", fmt.Sprint(uint64(last))}
	d.followStatusUntil("a backup of the present", func() error {
		last, err = d.log.client.Put(d.t.Context(), []byte("now"), nil)
		d.must(err)
		r := d.Flotilla(append(at, "--out", native)...)
		if d.restartS3IfBlamed(r); r.Code != 0 {
			time.Sleep(2 * time.Second) // a new timeline does not have the earlier moment
			at[2] = fmt.Sprint(uint64(last))
			return failure(r)
		}
		return failure(d.Flotilla(append(at, "--keyspace", drillKeyspace, "--out", snapshot)...))
	})
	d.must(failure(d.run("etcd", "import", exportedKeyspace, snapshot)))
	d.log.lateExpiry = true // the file shows an earlier moment
	d.log.check("restore --out succeeded", func() (map[string]storedKey, error) {
		data := map[string]storedKey{}
		for line := range strings.Lines(recordLines(textOf(d.t, native))) {
			var row struct{ Key, Value, Expires string }
			if err := json.Unmarshal([]byte(line), &row); err != nil {
				return nil, err
			}
			data[row.Key] = storedKey{row.Value, row.Expires != ""}
		}
		rows, err := d.log.readKeyspace(d.t.Context(), exportedKeyspace, false)
		for _, row := range rows.GetKvs() {
			data[string(row.Key)] = storedKey{value: string(row.Value)}
		}
		return data, err
	})
	d.awaitHealth()
}
