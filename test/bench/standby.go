package main

import (
	"bytes"
	"context"
	cryptorand "crypto/rand"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/time/rate"

	"github.com/flotilla-kv/flotilla/ops/record"
	"github.com/flotilla-kv/flotilla/test/testcluster"
)

// standbySection measures two sizes, because a promotion's time must not depend on the data.
func standbySection(b *bench) {
	t := b.table(fmt.Sprintf("Two clusters of three nodes on one machine, with %d-byte values and an encrypted directory as the backup. The lag is sampled every %v, for %v. The promotion is planned, under the same load. To find the highest rate, the standby catches up with the log of an unlimited load.",
		b.valueSize, recoverySample, 15*b.duration),
		"records", "first copy, s", "puts/s", "lag p50, s", "lag p99, s", "highest rows/s",
		"peak MiB", "promotion, s")
	all := b.records
	for _, b.records = range []int{all / 10, all} {
		t.row(b.measureStandby()...)
	}
}

func (b *bench) measureStandby() (row []string) {
	primary := b.newFlotilla(b.bin, "flotilla").shareMemory()
	standby := b.newFlotilla(b.bin, "flotilla").shareMemory()
	primary.launch()
	defer primary.discard()
	source, key := filepath.Join(b.TempDir(), "source"), filepath.Join(b.TempDir(), "key")
	b.writeBackup(source, key)
	primary.runMeasured("restore", "--backup", source, "--backup-key", key)
	b.must(os.RemoveAll(source))
	agent := primary.startAgent("--rate", "0")
	defer agent.discard()
	agent.AwaitLog(baseVerified, time.Hour)

	standby.launch()
	defer standby.discard()
	where := []string{"--backup", agent.dir, "--backup-key", filepath.Join(agent.dir, "../key")}
	follower := &backupAgent{b: b, Node: testcluster.Node{
		T: b, Executable: agent.Executable, LogPath: filepath.Join(b.TempDir(), "log"),
		Flags: append([]string{"standby", "run", "--endpoints", standby.endpoints[0]}, where...),
	}}
	began := time.Now()
	follower.Start()
	defer follower.Kill()
	follower.AwaitLog("following the backup", time.Hour)
	row = append(row, count(b.records), number(time.Since(began).Seconds()))
	standby.awaitIdle()

	records := record.New(standby.Open())
	lag := func() time.Duration {
		b.sleep(recoverySample)
		status, err := records.Mode(b.ctx)
		b.must(err)
		return time.Duration(status.GetLagMillis()) * time.Millisecond
	}
	follower.Signal(syscall.SIGSTOP)
	puts, _ := b.insert(primary, rate.Inf, func() { b.sleep(4 * b.duration) })
	began = time.Now()
	for follower.Signal(syscall.SIGCONT); lag() > time.Since(began)+time.Second/10; {
	}
	highest := float64(puts) / time.Since(began).Seconds()

	var lags []float64
	_, perSecond := b.insert(primary, standbyRate, func() {
		b.sleep(logWarmup) // an idle log advances only every minute
		for began := time.Now(); time.Since(began) < 15*b.duration; {
			lags = append(lags, lag().Seconds())
		}
	})
	slices.Sort(lags)
	row = append(row, number(perSecond), number(lags[len(lags)/2]), number(lags[len(lags)*99/100]),
		number(highest), count(follower.peakMiB()))
	b.insert(primary, standbyRate, func() {
		b.sleep(b.duration)
		_, took, _ := standby.runMeasured(
			append([]string{"standby", "promote", "--from", primary.endpoints[0]}, where...)...)
		row = append(row, number(took.Seconds()))
	})
	return row
}

const standbyRate = 1900

// insert puts new keys among the records while during runs. No key repeats, because a standby
// would skip all but its last version.
func (b *bench) insert(s *store, limit rate.Limit, during func()) (puts int64, perSecond float64) {
	var keys [][]byte
	source := b.generate(1)
	for i := 0; ; i++ {
		row, err := source.Next()
		if err != nil {
			break
		}
		if i%100 == 0 {
			keys = append(keys, bytes.Clone(row.Key[1:]))
		}
	}
	ctx, stop := context.WithCancel(b.ctx)
	defer stop()
	c, pace, began := s.Open(), rate.NewLimiter(limit, 64), time.Now()
	var done atomic.Int64
	var clients sync.WaitGroup
	for range 128 {
		clients.Go(func() {
			for pace.Wait(ctx) == nil {
				value := make([]byte, b.valueSize)
				_, _ = cryptorand.Read(value)
				key := fmt.Appendf(nil, "%s/%x", keys[rand.N(len(keys))], rand.Uint64())
				if _, err := c.Put(ctx, key, value); err == nil {
					done.Add(1)
				}
			}
		})
	}
	during()
	stop()
	clients.Wait()
	return done.Load(), float64(done.Load()) / time.Since(began).Seconds()
}
