package backupcmd

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/backup/restore"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// These checks keep an empty or short output from passing for a complete one.

// clockSlack is how far this machine's clock may be behind the cluster's.
const clockSlack = 10 * time.Second

// checkStart refuses a start in the future, which would skip the changes until then. A start that
// the backup has merely not reached is valid, such as the version of a recent write.
func (f *feed) checkStart(ctx context.Context) error {
	t := &f.tail
	if reaching, err := t.Backup.Logs(ctx, t.Timeline, t.At-1); err != nil || len(reaching) > 0 {
		return err
	}
	clock, err := t.Backup.Clock(ctx)
	switch {
	case err != nil:
		return err
	case t.At.Wall() > time.Now().Add(clockSlack).UnixMilli()+max(clock.Skew, -clock.Skew):
		return cli.Usagef("--after %s is in the future (%s), so changes would be skipped: check the value, its time zone and this machine's clock", f.after, restore.FormatTime(t.At))
	case !f.follow:
		f.app.Logf("warning: the backup has not reached %s", restore.FormatTime(t.At))
	}
	return nil
}

// checkKeyspace refuses a name that the backup does not have. A keyspace is created on first use,
// so a feed may wait for one, and the default one may be absent.
func (f *feed) checkKeyspace(ctx context.Context) error {
	if f.keyspace == "" || f.keyspace == "default" {
		return nil
	}
	// The search reads objects that the feed may not need. The feed reports its own failures.
	switch lacks, _ := f.tail.Lacks(ctx, kv.KeyspaceHead(f.keyspace)); {
	case lacks && f.follow:
		f.app.Logf("warning: the backup has no keyspace %q; waiting for its first use", f.keyspace)
	case lacks:
		return cli.Usagef("the backup has no keyspace %q in that period: check the name with flotilla etcd ls", f.keyspace)
	}
	return nil
}

// finishLosses ends a list of lost writes. It leaves the standard output to keys and positions.
func (f *feed) finishLosses(ctx context.Context, since hlc.Timestamp) error {
	var unlisted error
	if f.tail.At > since {
		lines, err := restore.UserChanges(ctx, &f.tail, since, f.keyspace)
		if errors.Is(err, history.ErrNotCovered) || history.Ended(err) {
			unlisted = fmt.Errorf("changes of users are not listed, so compare flotilla access ls on both sites: %w", err)
		} else if err != nil {
			return err
		}
		for _, line := range lines {
			f.app.Logf("also lost: %s", line)
		}
	}
	err := errors.Join(f.tail.CheckLosses(ctx), unlisted)
	if err == nil {
		f.app.Logf("the list is complete: the old primary has stopped, and the backup has its last writes, unless it was reopened with --force while its agent was stopped")
	}
	return err
}
