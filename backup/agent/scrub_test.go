package agent

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/target"
)

func TestChangedContentsStartANewTimeline(t *testing.T) {
	for _, single := range []bool{false, true} {
		scenario(t, Config{}, func(t *testing.T, c *fakeCluster, a *running) {
			timeline, _ := parseTimeline(c.record().Timeline)
			at := c.put("k")
			if c.pass(2 * inspectEvery); single {
				must(t, a.stop())
			}
			logs, err := c.backup.Logs(t.Context(), timeline, at-1)
			must(t, err)
			must(t, c.target.Put(t.Context(), logs[0].String(), make([]byte, logs[0].Size)))
			if c.pass(2 * inspectEvery); single {
				must(t, c.runOnce(Config{}))
			}
			c.expectTimelines(2)
			c.latest()
		})
	}
}

func TestScrubbingReachesEveryObjectWithinItsBudget(t *testing.T) {
	scenario(t, Config{}, func(t *testing.T, c *fakeCluster, a *running) {
		c.pass(4 * time.Minute)
		must(t, a.stop())
		timeline, _ := parseTimeline(c.record().Timeline)
		logs, err := c.backup.Logs(t.Context(), timeline, 0)
		must(t, err)
		reads := map[format.Name]int{}
		c.target.SetFaults(func(_ target.Op, text string) target.Fault {
			name, _ := format.ParseName(text)
			reads[name]++
			return target.NoFault
		})
		var s scrubber
		for range 2 * len(logs) {
			must(t, s.scrub(t.Context(), c.backup, logs, minScrubCost/2))
		}
		for _, o := range logs {
			if reads[o.Name] != 1 {
				t.Errorf("%v was read %d times", o.Name, reads[o.Name])
			}
		}
	})
}
