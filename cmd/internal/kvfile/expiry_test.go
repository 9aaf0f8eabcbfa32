package kvfile

import (
	"fmt"
	"strings"
	"testing"
	"time"
)

func TestExpiries(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ field, zone, want string }{
		{`"2030-01-31 12:00:00+00"`, "", "2030-01-31T12:00:00Z"},
		{`"2030-01-31 12:00:00Z"`, "+02:00", "2030-01-31T12:00:00Z"},
		{`"2030-01-31 12:00:00"`, "+02:00", "2030-01-31T10:00:00Z"},
		{`null`, "", "0001-01-01T00:00:00Z"},
		{`"2030-01-31 12:00:00"`, "", "--time-zone"},
		{`"1/2/2030 12:00"`, "UTC", "ambiguous"},
		{`"9999-12-31 00:00:00Z"`, "", "between 1970 and 4199"},
		{`""`, "", "must be a time"},
		{`1896091200`, "", `not "1896091200"`},
	} {
		r := &Options{TimeZone: c.zone}
		if err := r.Validate(); err != nil {
			t.Fatal(err)
		}
		var row Row
		s, err := Open(t.Context(), strings.NewReader(`{"key":"k","value":"v","expires":`+c.field+"}\n"), r)
		if err == nil {
			row, err = s.Next()
		}
		got := fmt.Sprint(err)
		if err == nil {
			got = row.Expires.UTC().Format(time.RFC3339)
		}
		if !strings.Contains(got, c.want) {
			t.Errorf("%s in zone %q: %s", c.field, c.zone, got)
		}
	}
}
