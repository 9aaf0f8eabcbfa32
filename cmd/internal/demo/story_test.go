//go:build linux

package demo

import (
	"errors"
	"reflect"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/loadtest"
)

func TestEveryWayOutOfTheStoryPlugsItsNodeBackIn(t *testing.T) {
	const storyNode, userNode = 2, 4
	absent := func(step, page time.Duration) func(*lab) error {
		return func(l *lab) error {
			l.storyAt, l.shownAt = time.Now().Add(-step), time.Now().Add(-page)
			l.suspendAbandonedStory(l.ctx)
			return nil
		}
	}
	leave := func(l *lab) error { return l.runStep(stepClosed) }
	suspended := Story{Done: stepUnplug, Suspended: true}
	for name, c := range map[string]struct {
		do       func(*lab) error
		wantOpen bool
		wantOut  bool
		want     Story
	}{
		"the button":   {do: leave},
		"another page": {do: (*lab).suspendStory, want: suspended},
		"a closed tab": {do: absent(2*storyUnseen, 2*storyUnseen), want: suspended},
		"an idle tab":  {do: absent(2*storyIdle, 0), want: suspended},
		"still reading": {
			do: absent(2*storyUnseen, 0), want: Story{Done: stepUnplug}, wantOpen: true, wantOut: true,
		},
		"the user has unplugged it again": {wantOut: true, do: func(l *lab) error {
			return errors.Join(l.act(Action{Do: "plug", Node: storyNode}),
				l.act(Action{Do: "unplug", Node: storyNode}), leave(l))
		}},
	} {
		t.Run(name, func(t *testing.T) {
			nodes := must(newCluster("", t.TempDir()))(t)
			defer nodes.close()
			l := &lab{
				ctx: t.Context(), cluster: nodes, stopMeasure: func() {}, stopStep: func() {},
				checker: loadtest.NewLiveChecker(historyPrefix, nil),
				story:   Story{Done: stepUnplug}, unplugged: storyNode,
			}
			nodes.network.rewire(func(w *wiring) {
				w.unplugged[storyNode], w.unplugged[userNode] = true, true
			})
			if err := c.do(l); err != nil {
				t.Fatal(err)
			}
			s := l.state()
			if !reflect.DeepEqual(s.Story, c.want) || s.Story.isOpen() != c.wantOpen ||
				s.node(storyNode).Unplugged != c.wantOut || !s.node(userNode).Unplugged {
				t.Errorf("got %+v with %+v", s.Story, s.Nodes)
			}
		})
	}
}
