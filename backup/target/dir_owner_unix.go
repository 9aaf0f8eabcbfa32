//go:build unix

package target

import (
	"os"
	"syscall"
)

// inheritOwner gives a file that root has created to the owner of the backup's directory.
// Otherwise a run with sudo would leave files that the service cannot read.
func (d *Dir) inheritOwner(chown func(uid, gid int) error) {
	if os.Geteuid() != 0 {
		return
	}
	info, err := os.Stat(d.root)
	if err != nil {
		return
	}
	if owner, ok := info.Sys().(*syscall.Stat_t); ok && owner.Uid != 0 {
		// This fails on mounts that assign owners themselves, such as NFS with root_squash.
		_ = chown(int(owner.Uid), int(owner.Gid))
	}
}
