package cli

import (
	"github.com/spf13/pflag"

	"github.com/flotilla-kv/flotilla/internal/invariant"
)

const choicesAnnotation = "flotilla/choices"

// SetChoices declares the values that completion offers for a flag, which must exist.
func SetChoices(flags *pflag.FlagSet, name string, values ...string) {
	if err := flags.SetAnnotation(name, choicesAnnotation, values); err != nil {
		invariant.Failf("declare the choices of a flag: %v", err)
	}
}

// Choices returns the values that SetChoices has declared.
func Choices(f *pflag.Flag) []string { return f.Annotations[choicesAnnotation] }
