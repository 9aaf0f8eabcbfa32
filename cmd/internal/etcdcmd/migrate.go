package etcdcmd

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/textfile"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/migrate"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// passwordVariable holds the password of --from-user. A flag would show it in the process list.
const passwordVariable = "FLOTILLA_FROM_PASSWORD"

const migrateHelp = `Copy a running etcd cluster into an empty keyspace, with its revisions, history, leases, users and
roles, and keep following it. The keyspace serves reads and watches, and rejects writes. A snapshot
of the source must fit into $TMPDIR.

When the command reports "ready for cutover", stop the clients that write to the source, and run it
again with --cutover. That waits until only expiry changes the source, finishes comparing both
sides, and opens the keyspace for writes. Clients keep their revisions and resume their watches.
It raises the source's NOSPACE alarm, so that etcd refuses puts and new leases. Then stop the
source, which still accepts deletions and renewals. Until you do, the same command tells you
whether a client has changed keys, leases or users there, and changes nothing.

Run the command again to resume after an interruption. It takes over from any that is still running.
The password of --from-user is read from ` + passwordVariable + `. See docs/guide/etcd-migration.md.`

// migrateFlags holds the flags of etcd migrate.
type migrateFlags struct {
	migrate.Options
	from              []string
	cacert, cert, key string
	abort             bool
}

func migrateCommand(a *cli.App) *cobra.Command {
	var f migrateFlags
	cmd := &cobra.Command{
		Use:   "migrate NAME",
		Short: "Move a running etcd into a keyspace, keeping its revisions",
		Long:  migrateHelp,
		Example: `  flotilla etcd migrate orders --from 10.0.0.1:2379,10.0.0.2:2379
  flotilla etcd migrate orders --from 10.0.0.1:2379,10.0.0.2:2379 --cutover
  flotilla etcd migrate orders --abort`,
		Args: cli.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			a.Unattended()
			if err := kv.CheckKeyspaceName(args[0]); err != nil {
				return cli.Usagef("%v", err)
			}
			if f.Name = args[0]; f.abort {
				return f.runAbort(cmd, a)
			}
			if err := f.check(cmd.Flags().Changed); err != nil {
				return err
			}
			return f.run(cmd.Context(), a)
		},
	}
	fs := cmd.Flags()
	fs.StringSliceVar(&f.from, "from", nil, "client endpoints of the source's members")
	fs.StringVar(&f.cacert, "from-cacert", "", "file with the CA that signed the source's certificates")
	fs.StringVar(&f.cert, "from-cert", "", "file with a client certificate for the source")
	fs.StringVar(&f.key, "from-key", "", "file with the key of --from-cert")
	fs.StringVar(&f.User, "from-user", "", "user of the source, with the root role")
	fs.Int64Var(&f.History, "history", 0, "copy at most this many past revisions (default: all that the source has)")
	fs.BoolVar(&f.Reload, "reload", false, "replace what was copied with a new snapshot")
	fs.BoolVar(&f.ReuseRevisions, "reuse-revisions", false, "allow revisions that the keyspace had issued before")
	fs.BoolVar(&f.Cutover, "cutover", false, "open the keyspace for writes once the source has stopped changing")
	fs.DurationVar(&f.QuietPeriod, "quiet-period", time.Second, "how long the source must not change before the cutover")
	fs.BoolVar(&f.abort, "abort", false, "abandon the migration, and delete the keyspace")
	return cmd
}

// check validates the flags, and completes f.Options.
func (f *migrateFlags) check(given func(flag string) bool) error {
	f.Password = os.Getenv(passwordVariable)
	switch {
	case len(f.from) == 0:
		return cli.Usagef("--from is missing: list the source's endpoints, such as https://10.0.0.1:2379")
	case f.History < 0 || f.QuietPeriod < 0:
		return cli.Usagef("--history and --quiet-period cannot be negative")
	case given("quiet-period") && !f.Cutover:
		return cli.Usagef("--quiet-period has no effect without --cutover")
	case strings.Contains(f.User, ":") || f.User != "" && f.Password == "":
		return cli.Usagef("--from-user takes only a name: put the password in %s", passwordVariable)
	case (f.cert == "") != (f.key == ""):
		return cli.Usagef("--from-cert and --from-key must be given together")
	case !given("history"):
		f.History = migrate.AllHistory
	}
	config, err := f.tlsConfig()
	if err != nil {
		return err
	}
	for _, text := range f.from {
		e, err := migrate.ParseEndpoint(text, config)
		if err != nil {
			return cli.Usagef("--from: %v", err)
		}
		f.Endpoints = append(f.Endpoints, e)
	}
	return nil
}

// tlsConfig returns nil if no certificate is given.
func (f *migrateFlags) tlsConfig() (*tls.Config, error) {
	if f.cacert == "" && f.cert == "" {
		return nil, nil
	}
	config := &tls.Config{MinVersion: tls.VersionTLS12}
	if f.cacert != "" {
		text, err := textfile.Read(f.cacert)
		if err != nil {
			return nil, cli.Usagef("--from-cacert: %v", err)
		}
		if config.RootCAs = x509.NewCertPool(); !config.RootCAs.AppendCertsFromPEM(text) {
			return nil, cli.Usagef("--from-cacert: %s has no certificate in PEM format", f.cacert)
		}
	}
	if f.cert != "" {
		cert, certErr := textfile.Read(f.cert)
		key, keyErr := textfile.Read(f.key)
		pair, err := tls.X509KeyPair(cert, key)
		if err = cmp.Or(certErr, keyErr, err); err != nil {
			return nil, cli.Usagef("--from-cert and --from-key: %v", err)
		}
		config.Certificates = []tls.Certificate{pair}
	}
	return config, nil
}

func (f *migrateFlags) run(ctx context.Context, a *cli.App) error {
	c, err := a.Connect(ops.AsObserver(ctx))
	if err != nil {
		return err
	}
	defer func() { _ = c.Close() }()
	if _, err := checkLoading(ctx, a, c, f.Name); err != nil {
		return err
	}
	out := &migrateOutput{a: a, line: cli.NewProgress(a.Stderr)}
	f.Logf, f.Progress = out.logf, out.progress
	for i := range f.Endpoints {
		f.Endpoints[i].Dial = a.Dial
	}
	result, err := migrate.Run(ctx, c, f.Options)
	out.line.Keep()
	switch {
	case result.Revision != 0 && errors.Is(err, migrate.ErrSourceUsed):
		return fmt.Errorf("keyspace %s accepts writes since revision %d, but %w", f.Name, result.Revision, err)
	case result.Earlier && err == nil:
		a.Logf("OK  keyspace %s was cut over at revision %d, and no client has written to the source since", f.Name, result.Revision)
		if n := result.UndecidedLeases; n > 0 {
			a.Logf("warning  %s at the source may still have a holder, whose next renewal is not due yet: stop the source, or check again after a third of the TTL", humanize.Plural(n, "lease"))
		}
	case result.Earlier:
		return fmt.Errorf("keyspace %s accepts writes since revision %d, but the source could not be checked: %w", f.Name, result.Revision, err)
	case result.Revision != 0:
		a.Logf("OK  keyspace %s equals the source at revision %d and accepts writes: move the clients, then stop the source", f.Name, result.Revision)
		if err != nil {
			out.logf("warning  the source could not be checked again: %v", err)
		}
	case f.Cutover:
		return err
	case errors.Is(err, keyspace.ErrFenced):
		a.Logf("stopped: %v", keyspace.ErrFenced)
		return nil
	case ctx.Err() != nil:
		a.Logf("stopped: run this command again to resume")
		return nil
	default:
		return err
	}
	if a.IsJSON() {
		return a.PrintJSON(struct {
			Revision        int64 `json:"cutover_revision"`
			UndecidedLeases int   `json:"undecided_leases,omitempty"`
		}{result.Revision, result.UndecidedLeases})
	}
	return nil
}

// migrateOutput prints the progress of a migration.
type migrateOutput struct {
	a     *cli.App
	mu    sync.Mutex
	state string
	line  *cli.Progress
}

func (o *migrateOutput) logf(format string, args ...any) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.line.Keep()
	o.a.Logf("%s", humanize.Printable(fmt.Sprintf(format, args...))) // it may quote the source
}

func (o *migrateOutput) progress(p migrate.Progress) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.a.IsJSON() {
		_ = o.a.PrintJSON(p) // the migration matters more than its output
		return
	}
	state := "comparing all keys"
	if p.Ready {
		state = "ready for cutover"
	} else if p.Verified != 0 {
		state = "catching up"
	}
	if state != o.state || o.line.Due() {
		o.state = state
		o.line.Show(fmt.Sprintf("revision %d, lag %d, verified up to %d: %s", p.Revision, p.Lag, p.Verified, state))
	}
}

func (f *migrateFlags) runAbort(cmd *cobra.Command, a *cli.App) (err error) {
	cmd.LocalNonPersistentFlags().VisitAll(func(flag *pflag.Flag) {
		if flag.Changed && flag.Name != "abort" && !strings.HasPrefix(flag.Name, "from") {
			err = cli.Usagef("--abort and --%s cannot be combined", flag.Name)
		}
	})
	if err != nil {
		return err
	}
	err = a.WithClient(cmd.Context(), func(ctx context.Context, c *client.Client) error {
		return migrate.Abort(ctx, c, f.Name)
	})
	if err != nil {
		return err
	}
	a.Logf("OK  abandoned the migration; deleting keyspace %s", f.Name)
	if err := rmCommand(a).RunE(cmd, []string{f.Name}); err != nil {
		return fmt.Errorf("%w: delete the rest with \"flotilla etcd rm %s\"", err, f.Name)
	}
	return nil
}
