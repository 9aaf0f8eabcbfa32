//go:build !unix

package target

func (*Dir) inheritOwner(func(uid, gid int) error) {}
