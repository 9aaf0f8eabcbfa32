package hlc

import "testing"

func TestPeriodsAreBoundedAndLoseNoTime(t *testing.T) {
	var day TimeOfDay
	for i := range int64(3 * maxPeriods) {
		day.Doubts = day.Doubts.Union(Periods{10 * i * i, 10*i*i + 1})
	}
	for i := range int64(3 * maxPeriods) {
		if day.Check(New(10*i*i, 0)) == nil {
			t.Errorf("period %d was lost", i)
		}
	}
	if len(day.Doubts) != 2*maxPeriods {
		t.Errorf("got %d bounds", len(day.Doubts))
	}
}

func TestASkewOfUnknownStartPutsAllEarlierTimesInDoubt(t *testing.T) {
	for _, day := range []TimeOfDay{{Skew: 2000}, {Corrected: 90}, {Corrected: 90, Doubts: Periods{5, 9}}} {
		if day.Check(New(1, 0)) == nil {
			t.Errorf("%+v accepts an earlier time", day)
		}
	}
}
