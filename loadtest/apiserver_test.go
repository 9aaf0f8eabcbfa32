package loadtest

import (
	"errors"
	"strings"
	"testing"
	"time"
)

const fakeLease = 77

func TestAPIServerWorkload(t *testing.T) {
	t.Parallel()
	workload, err := FindWorkload(APIServerWorkload)
	if err != nil {
		t.Fatal(err)
	}
	c := Config{
		Workload: workload, Clients: 8, Operations: 500, Records: 5, ValueSize: 8, KeyPrefix: "user",
		Seed: 1, Timeout: time.Minute,
	}
	if _, err := Run(t.Context(), c, &fakeStore{}, &silent{}); !errors.Is(err, errNeedsEtcd) {
		t.Errorf("a store without the etcd API: %v", err)
	}
	e, fake := openFakeEtcd(t)
	if _, _, err := Load(t.Context(), c, 0, e, &silent{}); err != nil {
		t.Fatal(err)
	}
	r, err := Run(t.Context(), c, e, &silent{})
	if err != nil || r.Total.Errors != 0 || r.Total.Missing != 0 || len(r.Operations) != 4 {
		t.Fatalf("%+v, %v", r, err)
	}
	// Each update is written once, however often it was retried, and each event has a lease.
	writes, events := int64(c.Records), 0
	for _, o := range r.Operations {
		if o.Operation == ReadModifyWrite.String() || o.Operation == Lease.String() {
			writes += o.Count
		}
	}
	for key := range fake.data {
		if strings.HasPrefix(key, "event/") {
			events++
		}
	}
	if int64(fake.revision) != writes || events == 0 || fake.leased != events {
		t.Errorf("%d revisions for %d writes; %d events, %d leases", fake.revision, writes, events,
			fake.leased)
	}
	if rows, err := e.list(t.Context(), []byte("user")); rows != int(c.Records) || err != nil {
		t.Errorf("a list has %d rows, %v", rows, err)
	}
}
