package userlimit

import "testing"

func TestEachFurtherUserGetsHalfOfWhatIsLeftOfTheReserve(t *testing.T) {
	var c Counter
	for _, step := range []struct {
		user string
		gets int
	}{{"ann", 800}, {"", 0}, {"bob", 50}, {"cy", 25}, {"ann", 0}, {"bob", 0}, {"di", 13}} {
		got := 0
		for c.Acquire(step.user, 800) {
			got++
		}
		if got != step.gets {
			t.Errorf("%q got %d, want %d", step.user, got, step.gets)
		}
	}
	for _, user := range []string{"ann", "bob", "cy", "di"} {
		c.Add(user, -c.Of(user))
	}
	if c.Total() != 0 || len(c.byUser) != 0 {
		t.Errorf("%d are left, of %v", c.Total(), c.byUser)
	}
}
