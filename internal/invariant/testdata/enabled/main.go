// Command enabled prints invariant.Enabled.
package main

import (
	"fmt"

	"github.com/flotilla-kv/flotilla/internal/invariant"
)

func main() { fmt.Print(invariant.Enabled) }
