package loadcmd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
)

func lookCommand(f *flags) *cobra.Command {
	rounds := 0
	c := &cobra.Command{
		Use:   "look PREFIX...",
		Short: "Measure the time to find the first key of each prefix",
		Long: `Measure the time to find the first key of each prefix in turn, as a queue consumer does
when it polls for the next item. The command prints medians.`,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) == 0 || slices.Contains(args, "") {
				return usageError{errors.New("specify at least one prefix; prefixes must not be empty")}
			}
			return nil
		},
		RunE: func(c *cobra.Command, prefixes []string) error {
			if err := f.complete(c.Flags()); err != nil {
				return err
			}
			switch {
			case f.store != storeFlotilla:
				return usageError{fmt.Errorf("--store %q: look only works with flotilla", f.store)}
			case rounds < 1:
				return usageError{fmt.Errorf("--rounds %d: the minimum is 1", rounds)}
			}
			cl, err := client.Open(c.Context(), f.endpoints)
			if err != nil {
				return err
			}
			return errors.Join(lookUp(c.Context(), cl, f, prefixes, rounds), cl.Close())
		},
	}
	c.Flags().IntVar(&rounds, "rounds", 101, "number of lookups per prefix")
	return c
}

func lookUp(ctx context.Context, c *client.Client, f *flags, prefixes []string, rounds int) error {
	took, found := make([][]time.Duration, len(prefixes)), make([]int, len(prefixes))
	for range rounds {
		for i, p := range prefixes {
			began := time.Now()
			for _, err := range c.Scan(ctx, []byte(p), []byte(p+"\xff"), client.WithLimit(1)) {
				if err != nil {
					return err
				}
				found[i]++
			}
			took[i] = append(took[i], time.Since(began))
		}
	}
	for i, p := range prefixes {
		slices.Sort(took[i])
		median := float64(took[i][rounds/2].Microseconds())
		object := map[string]any{
			"type": "look", "prefix": p, "rounds": rounds, "median_us": median, "found": found[i],
		}
		if err := f.print(object, "%s: %.0f µs, found in %d of %d lookups", p, median, found[i],
			rounds); err != nil {
			return err
		}
	}
	return nil
}
