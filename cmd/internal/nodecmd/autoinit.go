package nodecmd

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/pflag"

	"github.com/flotilla-kv/flotilla/server"
)

// registerInit defines the flags that create a cluster.
func (f *flags) registerInit(fs *pflag.FlagSet) {
	fs.BoolVar(&f.cfg.Init, "init", false,
		"create a new cluster if the data directory is empty, the --join nodes confirm that they\nbelong to none, and none calls this address within two seconds")
	fs.BoolVar(&f.cfg.ForceInit, "force-init", false,
		"like --init, but at once, even if a cluster has used this address, --init-record exists,\nor the --join nodes are not running")
	fs.StringVar(&f.cfg.InitRecord, "init-record", "",
		"file outside the data directory in which the node notes its cluster, so that --init works\nonly once")
	fs.BoolVar(&f.autoInit, "auto-init", false,
		"for nodes that share one --join list of all nodes: the first one listed creates the\ncluster, once all the others confirm that they belong to none")
}

// applyAutoInit translates --auto-init into the server's configuration.
//
// Only the first listed node may bootstrap, so two empty nodes never both do. That node needs an
// answer from every other listed node, and never takes silence or a refused connection for an empty
// directory. So while any listed node still has its data, no second cluster is created, whichever
// directories are lost and in whatever order the nodes start.
func (f *flags) applyAutoInit(c *server.Config) error {
	if !f.autoInit {
		return nil
	}
	switch {
	case c.Init:
		return errors.New("--auto-init replaces --init: remove one of them")
	case len(c.Join) == 0:
		return errors.New("--auto-init needs --join with the addresses of all nodes, in the same order on every node")
	}
	own := cmp.Or(c.Advertise, c.Listen)
	if !slices.Contains(c.Join, own) {
		return fmt.Errorf("--join does not list %s, so --auto-init could create a second cluster although this node has data: add that address to --join on all nodes", own)
	}
	if own == c.Join[0] {
		c.Init, c.AutoInit = true, true
	}
	return nil
}
