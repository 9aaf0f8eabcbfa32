// Package backupcmd implements the backup and restore commands.
package backupcmd

import (
	"context"
	"errors"
	"os"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/format/agekey"
	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/backup/target/s3"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// Command returns the backup command group.
func Command(a *cli.App) *cobra.Command {
	cmd := cli.Group(&cobra.Command{
		Use:   "backup",
		Short: "Back up the cluster continuously, and inspect backups",
		Long: `A backup holds the cluster's keys, etcd keyspaces, sessions, users and placement rules, and
can restore them as of any moment that it covers (see flotilla restore).

It is stored in a directory or an S3-compatible bucket, which --backup or FLOTILLA_BACKUP names.
S3 credentials come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or from the shared
credentials file (AWS_PROFILE).`,
		Example: `  export FLOTILLA_BACKUP=s3://acme/prod FLOTILLA_BACKUP_KEY=backup.key
  flotilla backup init
  flotilla backup run --keep 7d
  flotilla backup ls`,
	})
	cmd.AddCommand(initCommand(a), runCommand(a), lsCommand(a), verifyCommand(a), historyCommand(a),
		changesCommand(a), stopCommand(a))
	return cmd
}

// WarnOnRetry returns a context under which commands say why they are waiting for an object store.
func WarnOnRetry(ctx context.Context, a *cli.App) context.Context {
	return target.OnRetry(ctx, func(err error) {
		if errors.Is(err, target.ErrStillWaiting) {
			a.Logf("warning: %s", humanize.Printable(err.Error()))
			return
		}
		a.Logf("warning: %s; retrying", humanize.Printable(err.Error()))
	})
}

// TargetFlags holds the flags that locate a backup and its key.
type TargetFlags struct {
	location, keyFile string
	timeline          string
	s3                s3.Config
	flags             *pflag.FlagSet
}

// Register adds the flags to a command that reads a backup.
func (t *TargetFlags) Register(cmd *cobra.Command) {
	t.registerLocation(cmd)
	t.flags.StringVar(&t.timeline, "timeline", "",
		"read only this timeline, if the backup holds two histories of the cluster")
}

func (t *TargetFlags) registerLocation(cmd *cobra.Command) {
	t.flags = cmd.Flags()
	t.flags.StringVar(&t.location, "backup", "",
		"the backup's directory or s3://bucket/prefix (default $FLOTILLA_BACKUP)")
	t.flags.StringVar(&t.keyFile, "backup-key", "",
		"file with the key of an encrypted backup (default $FLOTILLA_BACKUP_KEY)")
	cli.AllowEmpty(t.flags, "backup-key") // an encrypted backup then fails to open
	t.flags.StringVar(&t.s3.Endpoint, "s3-endpoint", "",
		"URL of an S3-compatible store (default $AWS_ENDPOINT_URL, the AWS profile's, or Amazon S3)")
	t.flags.StringVar(&t.s3.Region, "s3-region", "", "the bucket's region (default $AWS_REGION)")
	t.flags.StringVar(&t.s3.Addressing, "s3-addressing", "",
		"where URLs name the bucket: path, virtual (in the host name) or auto (the default)")
	t.flags.BoolVar(&t.s3.InstanceRole, "s3-instance-role", false,
		"get S3 credentials from the role of this machine or container")
}

// valueOf returns a flag's value or else the variable's. An empty flag overrides the variable: it
// often comes from an unset shell variable, and the default could be the wrong backup.
func (t *TargetFlags) valueOf(flag, value, variable string) string {
	if t.flags.Changed(flag) {
		return value
	}
	return os.Getenv(variable)
}

// Location returns the backup's location as the user gave it, or "". It is not validated and may
// contain a secret, so print the opened target instead.
func (t *TargetFlags) Location() string {
	return t.valueOf("backup", t.location, "FLOTILLA_BACKUP")
}

// KeyFile returns the path of the key file, or "".
func (t *TargetFlags) KeyFile() string {
	return t.valueOf("backup-key", t.keyFile, "FLOTILLA_BACKUP_KEY")
}

// Args returns the flags with which another command opens the backup at location, whatever its
// environment and directory.
func (t *TargetFlags) Args(location string) []string {
	args := []string{"--backup", location}
	if key := t.KeyFile(); key != "" {
		args = append(args, "--backup-key", cli.AbsolutePath(key))
	}
	if !s3.IsURL(location) {
		return args
	}
	if t.s3.Endpoint != "" {
		args = append(args, "--s3-endpoint", t.s3.Endpoint)
	}
	if t.s3.Region != "" {
		args = append(args, "--s3-region", t.s3.Region)
	}
	if t.s3.Addressing != "" {
		args = append(args, "--s3-addressing", t.s3.Addressing)
	}
	if t.s3.InstanceRole {
		args = append(args, "--s3-instance-role")
	}
	return args
}

// Target returns the target, which may not hold a backup yet.
func (t *TargetFlags) Target() (store target.Target, err error) {
	switch location := t.Location(); {
	case location == "":
		return nil, cli.Usagef("no backup location: pass a directory or s3://bucket/prefix with --backup, or set FLOTILLA_BACKUP")
	case s3.IsURL(location):
		store, err = s3.Open(location, t.s3)
	case t.s3 != s3.Config{}:
		return nil, cli.Usagef("the --s3-* flags need a location of the form s3://bucket/prefix")
	default:
		store, err = target.OpenDir(location)
	}
	if err != nil {
		return nil, cli.Usagef("%v", err)
	}
	return store, nil
}

// key returns the key, or nil if none was given.
func (t *TargetFlags) key() (format.Key, error) {
	if t.KeyFile() == "" {
		return nil, nil
	}
	key, err := agekey.Load(t.KeyFile())
	if err != nil {
		return nil, cli.Usagef("%v", err)
	}
	return key, nil
}

// Open opens an existing backup. It needs no cluster.
func (t *TargetFlags) Open(ctx context.Context) (*format.Backup, error) {
	store, err := t.Target()
	if err != nil {
		return nil, err
	}
	key, err := t.key()
	if err != nil {
		return nil, err
	}
	b, err := format.Open(ctx, store, key)
	if err != nil || !t.flags.Changed("timeline") {
		return b, err
	}
	all, err := b.Timelines(ctx)
	if err != nil {
		return nil, err
	}
	for _, id := range all {
		if id.String() == t.timeline {
			return b.WithTimeline(id), nil
		}
	}
	return nil, cli.Usagef("the backup has no timeline %q: choose one of %v", t.timeline, all)
}

// ClusterID returns the ID of the cluster that c is connected to.
func ClusterID(ctx context.Context, c *client.Client) (format.ClusterID, error) {
	status, err := ops.Call(ctx, c, adminpb.AdminClient.Status, &adminpb.StatusRequest{})
	if err == nil && status.GetClusterId() == 0 {
		err = errors.New("the node has not joined a cluster yet: wait until flotilla health succeeds")
	}
	return format.ClusterID(status.GetClusterId()), err
}
