//go:build !unix

package consolecmd

import "os"

func notifyURLRequests(chan<- os.Signal) (stop func()) { return func() {} }
