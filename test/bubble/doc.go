// Package bubble runs whole clusters, their tools and their clients in one process, on the fake
// clock of testing/synctest. The network, the disks and the backups are in memory, and all timeouts
// have their defaults. Waiting takes no real time, but the nodes' timers cost CPU time, so prefer
// sites of one node.
//
//	bubble.Run(t, func(t *testing.T, w *bubble.World) {
//		a, b := w.Site("a", 1), w.Site("b", 3)
//		a.StartAgent()                         // flotilla backup run, into a.Bucket()
//		a.AwaitBackup()
//		b.StartStandby(a, restore.Options{})   // flotilla standby run
//		w.Point(a)                             // the name now leads to a
//		api := w.Clients.API(bubble.Name)      // or Open, or Etcd
//		a.Client().Put(t.Context(), key, value)
//		b.AwaitCopy(a)
//		w.Cut(a, w.Storage)                    // a's next writes miss the backup
//		a.Kill()
//		_, err := b.Promote(a, restore.PromoteOptions{})
//		w.Point(b)
//		time.Sleep(time.Minute)
//	})
//
// World.Separate gives links a delay, and World.SecureSite starts a site with TLS, and Site.Go runs
// any other tool.
// The flag -bubble.log prints the logs of all nodes and tools.
//
// The clock advances only while every goroutine waits for a channel, a timer or a sync.Cond. A test
// therefore fails if one goroutine waits for a mutex that another holds across a network call.
// Goroutines are scheduled as usual, so a run cannot be replayed exactly. A bubble forbids t.Run,
// so call Run in each subtest. Memory limits, signals and real sockets need test/process.
package bubble
