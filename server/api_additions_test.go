package server

import (
	"fmt"
	"sync"
	"testing"

	"github.com/flotilla-kv/flotilla/proto/apipb"
)

// The client libraries send each commit with a single-use ID, whose guard may be an addition, and
// send it again if the answer is late. They take the counter at a lone addition's version as its sum.
func TestAPIAdditionsApplyOnceAndLoneOnesHaveTheirOwnSums(t *testing.T) {
	t.Parallel()
	r, c := apiNode(t)
	r.split(t, 3)
	const workers, rounds = 6, 15
	commitTwice := func(request *apipb.CommitRequest) uint64 {
		var versions [2]uint64
		var deliveries sync.WaitGroup
		for i := range versions {
			deliveries.Go(func() {
				done, err := c.Commit(t.Context(), request)
				if versions[i] = done.GetVersion(); err != nil {
					t.Error(err)
				}
			})
		}
		if deliveries.Wait(); versions[0] != versions[1] {
			t.Errorf("%s has the versions %v", request.RequestId, versions)
		}
		return versions[0]
	}
	var sums sync.Map
	var all sync.WaitGroup
	_, issued := c.get("k00/n")
	for w := range workers {
		all.Go(func() {
			for i := range rounds {
				request := addition(fmt.Sprint(w, "/", i), "k00/n")
				request.Issued, request.SingleUseId = issued, w%3 != 0
				if i%2 == 1 {
					request.Writes = append(request.Writes, addOf("k01/n", 1), putOf(fmt.Sprint("k02/", w), ""))
					commitTwice(request)
					continue
				}
				read := &apipb.ReadRequest{Keys: keysOf("k00/n"), Snapshot: commitTwice(request)}
				got, err := c.Read(t.Context(), read)
				if len(got.GetRows()) != 1 {
					t.Errorf("the sum is %v, %v", got, err)
				} else if _, taken := sums.LoadOrStore(string(got.Rows[0].Value), true); taken {
					t.Errorf("two additions have the sum %s", got.Rows[0].Value)
				}
			}
		})
	}
	all.Wait()
	noErrors(t, c.wantValue("k00/n", fmt.Sprint(workers*rounds)),
		c.wantValue("k01/n", fmt.Sprint(workers*(rounds/2))))
}
