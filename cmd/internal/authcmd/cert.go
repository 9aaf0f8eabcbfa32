package authcmd

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/internal/endpoints"
	"github.com/flotilla-kv/flotilla/internal/humanize"
)

const defaultCerts = "certs"

// CertCommand returns the cert command.
func CertCommand(a *cli.App) *cobra.Command {
	cmd := cli.Group(&cobra.Command{
		Use:   "cert",
		Short: "Create, renew and revoke TLS certificates",
		Long: `Manage the certificates with which nodes and users authenticate each other. These commands work
on local files and do not need a running cluster.

The --certs directory (default: certs) holds the CA that signs the certificates. Anyone who has
its key, ca.key, controls the cluster, so keep it on a machine that runs no node. Each node needs
ca.crt, node.crt and node.key; each user needs ca.crt, client.NAME.crt and client.NAME.key.
Nodes and clients reload these files when they change.

On a machine with a packaged node, the default is that node's directory, unless ./certs exists.
create-ca always defaults to ./certs.`,
		Example: `  flotilla cert create-ca
  flotilla cert node --out for-db1 db1.example 10.0.0.1
  flotilla cert client --out for-ann ann
  flotilla cert ls
  flotilla cert renew
  flotilla cert revoke for-ann/client.ann.crt`,
	})
	cmd.AddCommand(certCreateCommand(a), certNodeCommand(a), certClientCommand(a),
		certLsCommand(a), certRenewCommand(a), certRevokeCommand(a))
	return cmd
}

// certsDir returns the directory of an existing CA or certificate.
func certsDir(a *cli.App) string { return cmp.Or(a.Certs, nodeCertsDir(a), defaultCerts) }

// nodeCertsDir returns the packaged node's directory, or "" if another directory takes precedence.
func nodeCertsDir(a *cli.App) string {
	if _, err := os.Stat(defaultCerts); a.Certs != "" || !errors.Is(err, os.ErrNotExist) {
		return ""
	}
	return endpoints.LocalCerts()
}

func daysFlag(cmd *cobra.Command, days *int, defaultDays int) {
	cmd.Flags().IntVar(days, "days", defaultDays, "number of days for which the certificate is valid")
}

func certCreateCommand(a *cli.App) *cobra.Command {
	var days int
	cmd := &cobra.Command{
		Use:   "create-ca",
		Short: "Create the CA that signs a cluster's certificates",
		Args:  cli.ExactArgs(0),
		RunE: func(*cobra.Command, []string) error {
			dir := cmp.Or(a.Certs, defaultCerts)
			if _, err := certs.CreateCA(dir, days); err != nil {
				return err
			}
			a.Logf("OK  created the CA in %s; keep ca.key on a machine that runs no node, once the nodes have joined", dir)
			return nil
		},
	}
	daysFlag(cmd, &days, certs.CADays)
	return cmd
}

func certNodeCommand(a *cli.App) *cobra.Command {
	var days int
	var out string
	cmd := &cobra.Command{
		Use:   "node HOST...",
		Short: "Create a node certificate for the given host names and addresses",
		Long: `Create a node certificate. List every host name and IP address, without a port, at which other
nodes and clients reach the node. Several nodes can share a certificate that lists all their hosts.`,
		Example: "  flotilla cert node --out for-db1 db1.example 10.0.0.1",
		Args:    cli.RangeArgs(1, math.MaxInt),
		RunE: func(_ *cobra.Command, hosts []string) error {
			return issueCert(a, &out, func(by *certs.CA) error {
				return by.IssueNode(out, hosts, days)
			})
		},
	}
	daysFlag(cmd, &days, certs.NodeDays)
	outFlag(cmd, &out)
	return cmd
}

func certClientCommand(a *cli.App) *cobra.Command {
	var days int
	var out string
	cmd := &cobra.Command{
		Use:   "client NAME",
		Short: "Create a user certificate",
		Long: `Create a user certificate. The user has no permissions until you run flotilla access grant, except
that root is the administrator of a new cluster.`,
		Example: "  flotilla cert client --out for-ann ann",
		Args:    cli.ExactArgs(1),
		RunE: func(_ *cobra.Command, args []string) error {
			return issueCert(a, &out, func(by *certs.CA) error {
				return by.IssueClient(out, args[0], days)
			})
		},
	}
	daysFlag(cmd, &days, certs.ClientDays)
	outFlag(cmd, &out)
	return cmd
}

func outFlag(cmd *cobra.Command, out *string) {
	cmd.Flags().StringVar(out, "out", "",
		"directory for the certificate, its key and ca.crt (default: the --certs directory)")
}

func issueCert(a *cli.App, out *string, f func(*certs.CA) error) error {
	if dir := nodeCertsDir(a); dir != "" && *out == "" {
		// A new certificate there would change the identity of the node, or of root's commands.
		return cli.Usagef("%s belongs to this machine's node: choose a directory for the new certificate with --out", dir)
	}
	by, err := certs.OpenCA(certsDir(a))
	if err != nil {
		return err
	}
	if *out == "" {
		*out = certsDir(a)
	}
	if err := f(by); err != nil {
		return err
	}
	a.Logf("OK  created the certificate in %s", *out)
	return nil
}

// certReport is the JSON form of a certificate.
type certReport struct {
	Path     string    `json:"path"`
	Kind     string    `json:"kind"`
	Names    []string  `json:"names"`
	From     time.Time `json:"valid_from"`
	Until    time.Time `json:"valid_until"`
	DaysLeft int       `json:"days_left"`
	Revoked  bool      `json:"revoked,omitempty"`
}

func certLsCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "ls",
		Short: "List the certificates in a directory, with their expiry dates",
		Args:  cli.ExactArgs(0),
		RunE: func(*cobra.Command, []string) error {
			list, err := certs.List(certsDir(a))
			if err != nil {
				return err
			}
			all := make([]certReport, 0, len(list))
			for _, i := range list {
				all = append(all, certReport{
					Path: i.Path, Kind: string(i.Kind), Names: i.Names(),
					From: i.Cert.NotBefore.UTC(), Until: i.Cert.NotAfter.UTC(),
					DaysLeft: int(math.Floor(time.Until(i.Cert.NotAfter).Hours() / 24)),
					Revoked:  i.Revoked,
				})
			}
			if a.IsJSON() {
				return a.PrintJSON(all)
			}
			return a.PrintTable("FILE\tKIND\tFOR\tUNTIL\tDAYS LEFT", func(add func(string, ...any)) {
				for _, c := range all {
					add("%s\t%s\t%s\t%s\t%s", c.Path, c.Kind, humanize.Printable(strings.Join(c.Names, " ")),
						c.Until.Local().Format(time.DateOnly), daysLeft(c))
				}
			})
		},
	}
}

func daysLeft(c certReport) string {
	switch {
	case c.Revoked:
		return "revoked"
	case c.DaysLeft < 0:
		return "expired"
	}
	return fmt.Sprint(c.DaysLeft)
}

func certRevokeCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "revoke FILE...",
		Short: "Revoke user or node certificates whose keys have leaked",
		Long: `Add the public key of each certificate FILE to revoked.pem in the directory of --certs. Copy that
file to the --certs directory of every node. Within seconds a node refuses all certificates for
these keys, renewed ones included, and closes their connections. The user keeps their permissions
and can be given a new certificate. This command does not need ca.key.`,
		Example: "  flotilla cert revoke for-ann/client.ann.crt",
		Args:    cli.RangeArgs(1, math.MaxInt),
		RunE: func(_ *cobra.Command, files []string) error {
			path, err := certs.Revoke(certsDir(a), files)
			if err != nil {
				return err
			}
			a.Logf("OK  copy %s to the --certs directory of every node: a node without it still accepts the certificate", path)
			return nil
		},
	}
}

func certRenewCommand(a *cli.App) *cobra.Command {
	var days int
	cmd := &cobra.Command{
		Use:   "renew [DIR...]",
		Short: "Extend the validity of certificates that the CA has signed",
		Long: `Sign certificates again, with the same names and keys. The command renews the certificates in
each DIR or, by default, those in the --certs directory, including the CA's own. The old
certificates stay valid until they expire, so you can distribute the new files at any time before
then. Running nodes and clients reload them automatically.`,
		Example: `  flotilla cert renew
  flotilla cert renew for-db1 for-db2`,
		Args: cli.RangeArgs(0, math.MaxInt),
		RunE: func(_ *cobra.Command, dirs []string) error {
			by, err := certs.OpenCA(certsDir(a))
			if err != nil {
				return err
			}
			if len(dirs) == 0 {
				dirs = []string{certsDir(a)}
			}
			for _, dir := range dirs {
				files, skipped, err := by.Renew(dir, days)
				for _, why := range skipped {
					a.Logf("not renewed: %s", why)
				}
				for _, f := range files {
					a.Logf("OK  %s", f)
				}
				if err != nil {
					return err
				}
				if len(files) == 0 {
					return fmt.Errorf("%q has no certificate that this CA can renew", dir)
				}
			}
			return nil
		},
	}
	cmd.Flags().IntVar(&days, "days", 0, "number of days for which the certificates are valid (0: the default for new certificates)")
	return cmd
}
