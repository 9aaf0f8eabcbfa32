package nodecmd

import (
	"flag"
	"strings"
	"testing"

	"github.com/spf13/pflag"

	"github.com/flotilla-kv/flotilla/test/doctable"
)

var update = flag.Bool("update", false, "regenerate the tables in docs/reference/flags.md")

func TestEveryFlagIsExplained(t *testing.T) {
	t.Parallel()
	var rows []doctable.Row
	start, _, _ := command().Find([]string{"start"})
	start.Flags().VisitAll(func(f *pflag.Flag) {
		value := strings.Trim(f.DefValue, "[]")
		if value != "" {
			value = "`" + value + "`"
		}
		rows = append(rows, doctable.Row{Name: f.Name, Cells: []string{
			"`--" + f.Name + "`", value, strings.ReplaceAll(f.Usage, "\n", " "),
		}})
	})
	doctable.Check(t, "../../../docs/reference/flags.md", "flags", rows, *update)
}
