package cli

import (
	"os"
	"path"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/internal/endpoints"
	"github.com/flotilla-kv/flotilla/internal/humanize"
)

const variablePrefix = "FLOTILLA_"

// The variables that have a meaning, without their prefix. The binaries often share an environment,
// so each accepts those of the others. TestEveryDocumentedVariableIsKnown keeps the lists complete.
const (
	nodeVariables = `
		ALLOW_UNENCRYPTED API API_REQUEST_TTL FORCE_INIT INIT_RECORD SNAPSHOT_RATE
		ACCEPT_PLAINTEXT ADVERTISE ADVERTISE_CLIENTS AUDIT_LOG AUTO_INIT AUTO_REPAIR
		CACHE_SIZE CERTS CHECK_EVERY CLUSTER DATA DEAD_AFTER DRAIN_TIMEOUT ETCD
		ETCD_ADVERTISE ETCD_CERT_FILE ETCD_CIPHER_SUITES ETCD_CLIENT_CERT_AUTH
		ETCD_CLIENT_CRL_FILE ETCD_KEYSPACE ETCD_KEY_FILE ETCD_MAX_REQUEST_BYTES ETCD_MAX_TXN_OPS
		ETCD_QUOTA ETCD_TLS_MIN_VERSION ETCD_TRUSTED_CA_FILE ETCD_WATCH_PROGRESS_NOTIFY_INTERVAL
		FAIR_SHARES GC_WINDOW HTTP INIT INSECURE JOIN JOIN_TOKEN LEASE_READS LISTEN
		LOAD_SPLIT_CPU LOAD_SPLIT_OPS LOCALITY LOG_FORMAT LOG_LEVEL MAX_LOADED_REPLICAS MAX_PEERS
		MAX_VALUE_SIZE MERGE_AFTER MERGE_BELOW NODE OPEN_HTTP RAFT_WORKERS
		RANGE_SIZE READ_WORKERS
		REPLICATION RESERVE ROW_CACHE_SIZE SCRUB_EVERY SLOW_REQUEST SUPPORT_DURATION
		STORE_KEY STORE_KEY_COMMAND SUPPORT_INTERVAL USER_RATE`
	clientVariables = `
		API_ENDPOINTS BACKUP BACKUP_FLAGS BACKUP_KEY CONTEXT ENDPOINTS FROM_PASSWORD LOCK_ENDPOINTS LOCK_NAME
		LOCK_SESSION LOCK_TOKEN OUTPUT TIMEOUT TOKEN USER`
	developmentVariables = `
		BIN BIN_DIR BROWSER CANARY CLUSTER_DIR FAULTCLOCK_FILE QUICK_NODES SEED SEEDS`
	// targetVariables select a command's cluster, user or backup.
	targetVariables = `BACKUP BACKUP_KEY CERTS CONTEXT ENDPOINTS TOKEN USER`
)

var (
	// testVariable matches the names that are reserved for tests.
	testVariable = regexp.MustCompile(`^FLOTILLA_(TEST|REQUIRE)_`)
	// installVariable matches what images and CI jobs commonly set in order to install a program.
	installVariable = regexp.MustCompile(
		`^FLOTILLA_(VERSION|RELEASE|TAG|IMAGE\w*|DOWNLOAD_\w+|SHA\d*|CHECKSUM|HOME|[UG]ID)$`)
	// serviceLink matches what Kubernetes sets in every pod for a service named flotilla or
	// flotilla-something. FLOTILLA_PORT=7001 is not one of those, but a user's mistake.
	serviceLink = regexp.MustCompile(
		`^\w+_(SERVICE_(HOST|PORT\w*)=|PORT_\d+_(TCP|UDP|SCTP)\w*=|PORT=(tcp|udp|sctp)://)`)
)

// UnknownVariable is a FLOTILLA_ variable that no binary reads. Its value may be a secret, and is
// never shown.
type UnknownVariable struct {
	Name, Advice string
	similar      string // the known name that it resembles, without the prefix; may be empty
}

// UnknownVariables returns the unknown variables in the result of os.Environ.
func UnknownVariables(environ []string) (unknown []UnknownVariable) {
	known := strings.Fields(nodeVariables + clientVariables + developmentVariables)
	for _, entry := range environ {
		name, _, _ := strings.Cut(entry, "=")
		upper := strings.ToUpper(strings.TrimPrefix(name, "\ufeff"))
		setting, ours := strings.CutPrefix(upper, variablePrefix)
		if !ours || name == upper && slices.Contains(known, setting) ||
			testVariable.MatchString(name) || installVariable.MatchString(name) ||
			serviceLink.MatchString(entry) || isDockerLink(name, environ) {
			continue
		}
		v := UnknownVariable{
			humanize.Printable(ShortWord(name)), "correct its name, or unset it",
			Nearest(setting, known...),
		}
		if v.similar != "" {
			v.Advice = "did you mean " + variablePrefix + v.similar + "?"
		}
		unknown = append(unknown, v)
	}
	return unknown
}

// isDockerLink reports whether a variable describes a linked container. Besides what serviceLink
// matches, Docker sets ALIAS_NAME=/container/alias, and ALIAS_ENV_X for each of its variables.
func isDockerLink(name string, environ []string) bool {
	return slices.ContainsFunc(environ, func(entry string) bool {
		alias, link, _ := strings.Cut(entry, "_NAME=/")
		return alias == strings.ToUpper(strings.ReplaceAll(path.Base(link), "-", "_")) &&
			(name == alias+"_NAME" || strings.HasPrefix(name, alias+"_ENV_"))
	})
}

// SupervisorFlag marks the second process of flotilla lock.
const SupervisorFlag = "supervisor"

// CheckVariables returns an error if an unknown variable resembles one of targetVariables, and
// neither that nor its flag is set. Other variables may be a script's own, and cause a warning. It
// does nothing unless the user has run cmd directly.
func CheckVariables(cmd *cobra.Command) error {
	if cmd.Name() == cobra.ShellCompRequestCmd || cmd.Flags().Changed(SupervisorFlag) {
		return nil
	}
	for _, v := range UnknownVariables(os.Environ()) {
		flag := strings.ToLower(strings.ReplaceAll(v.similar, "_", "-"))
		unset := os.Getenv(variablePrefix+v.similar) == "" && !cmd.Flags().Changed(flag)
		if unset && slices.Contains(strings.Fields(targetVariables), v.similar) {
			return Usagef("unknown variable %s; %s", v.Name, v.Advice)
		}
		cmd.PrintErrf("%s: warning: ignoring the unknown variable %s; %s\n",
			cmd.Root().Name(), v.Name, v.Advice)
	}
	return nil
}

// ChildEnvironment returns the environment in which another process uses the same cluster and
// credentials as this command. A context is passed by name, so that its credentials never reach
// endpoints that the child chooses itself.
func (a *App) ChildEnvironment() ([]string, error) {
	t, err := a.Target()
	if err != nil {
		return nil, err
	}
	flags, env := a.TargetFlags(), os.Environ()
	if a.session != nil {
		flags = a.session.app.TargetFlags()
	}
	set := func(name, value string, wanted bool) {
		env = slices.DeleteFunc(env, func(v string) bool { return strings.HasPrefix(v, name+"=") })
		if wanted && value != "" {
			env = append(env, name+"="+value)
		}
	}
	// The child finds the packaged node and the default address by itself.
	listed := t.Origin == endpoints.FromProfile || t.Origin == endpoints.FromList
	list, own := strings.Join(t.Endpoints, ","), os.Getenv(endpoints.Variable)
	set(endpoints.Variable, list, listed)
	set(endpoints.InheritedVariable, list,
		listed && (own == "" || own == os.Getenv(endpoints.InheritedVariable)))
	set(endpoints.ContextVariable, t.Context, true)
	set(endpoints.TokenVariable, t.Token, t.Token == os.Getenv(endpoints.TokenVariable))
	certs := t.Certs != "" &&
		(listed || flags.Certs != "" || t.Certs == os.Getenv(endpoints.CertsVariable))
	set(endpoints.CertsVariable, AbsolutePath(t.Certs), certs)
	set(endpoints.UserVariable, t.User,
		certs || flags.User != "" || t.User == os.Getenv(endpoints.UserVariable))
	return env, nil
}
