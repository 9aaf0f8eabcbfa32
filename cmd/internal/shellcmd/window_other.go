//go:build !unix

package shellcmd

func ensureWindowSize() {}
