package observe

import "testing"

func TestDeletedKeysAreBlamedOnlyIfTheyExplainTheTime(t *testing.T) {
	t.Parallel()
	scan := SlowRequest{Stages: Stages{Apply: 3}, DeletedKeys: manyDeletedKeys}
	for want, other := range map[string]Stages{
		StageDeletedKeys: {Apply: 1}, StageApply: {Apply: 4}, StageQueue: {Queue: 4},
	} {
		sum := Stages{Apply: scan.Stages.Apply + other.Apply, Queue: other.Queue}
		if got, _ := dominantOf(sum, []SlowRequest{scan, {Stages: other}}); got != want {
			t.Errorf("beside %+v: got %q, want %q", other, got, want)
		}
	}
}
