package clustercmd

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvfile"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/textfile"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// rulesFile is the JSON rule set that "rules get" prints and "rules set" reads.
type rulesFile struct {
	// Version is the version of the rules that this file is based on; a new cluster has version 0.
	// "rules set" rejects the file if the cluster's version differs. If Version is absent, the
	// file can only set a cluster's first rules, or repeat the current ones.
	Version *uint64      `json:"version,omitempty"`
	Rules   []ruleReport `json:"rules"`
}

// ruleReport is the JSON form of a placement rule. Prefix is a user key prefix.
type ruleReport struct {
	Name      string   `json:"name"`
	Prefix    *string  `json:"prefix,omitempty"`
	PrefixB64 *string  `json:"prefix_b64,omitempty"`
	Keyspace  string   `json:"keyspace,omitempty"`
	Replicas  uint32   `json:"replicas"`
	Require   []string `json:"require,omitempty"`
	Allow     []string `json:"allow,omitempty"`
	Forbid    []string `json:"forbid,omitempty"`
	Spread    string   `json:"spread,omitempty"`
	Isolation string   `json:"isolation,omitempty"`
	Leaders   []string `json:"leaders,omitempty"`
}

func newRulesFile(s *metapb.RuleSet) *rulesFile {
	f := &rulesFile{Version: new(s.GetVersion()), Rules: []ruleReport{}}
	for _, r := range s.GetRules() {
		report := ruleReport{
			Name: r.GetName(), Replicas: r.GetReplicas(), Require: r.GetRequire(),
			Forbid: r.GetForbid(), Spread: r.GetSpread(), Isolation: r.GetIsolation(),
			Leaders: r.GetLeaders(), Keyspace: r.GetKeyspace(), Allow: r.GetAllow(),
		}
		if report.Keyspace == "" {
			report.Prefix, report.PrefixB64 = cli.TextOrBase64(r.GetPrefix())
		}
		f.Rules = append(f.Rules, report)
	}
	return f
}

// maxRulesBytes limits the size of a rules file. It allows for more than a thousand rules of
// maximum size.
const maxRulesBytes = 16 << 20

// parsedRules is the content of a rules file.
type parsedRules struct {
	*metapb.RuleSet
	unversioned bool // the file has no version
	overwrites  bool // it also differs from rules that were stored; set by previewRules
}

// parseRules parses a rules file. Validating the rules is left to the cluster.
func parseRules(in io.Reader) (*parsedRules, error) {
	data, err := io.ReadAll(io.LimitReader(in, maxRulesBytes+1))
	if err != nil {
		return nil, fmt.Errorf("read the rules: %w", err)
	}
	if len(data) > maxRulesBytes {
		return nil, fmt.Errorf("the rules file exceeds %d bytes", maxRulesBytes)
	}
	if data, err = textfile.Decode(data); err != nil {
		return nil, fmt.Errorf("the rules are malformed: %w", err)
	}
	if len(bytes.TrimSpace(data)) == 0 {
		return nil, errors.New("the rules are malformed at line 1: the file is empty")
	}
	d := json.NewDecoder(bytes.NewReader(data))
	d.DisallowUnknownFields()
	var f rulesFile
	if err := d.Decode(&f); err != nil {
		at := d.InputOffset()
		if syntax, ok := errors.AsType[*json.SyntaxError](err); ok {
			at = syntax.Offset
		} else if typed, ok := errors.AsType[*json.UnmarshalTypeError](err); ok {
			at = typed.Offset
		}
		line := 1 + bytes.Count(data[:min(at, int64(len(data)))], []byte{'\n'})
		return nil, fmt.Errorf("the rules are malformed at line %d: %s (flotilla placement rules get -o json shows the format)", line, kvfile.DescribeJSONError(err))
	}
	if _, err := d.Token(); !errors.Is(err, io.EOF) {
		return nil, errors.New("the rules are malformed: unexpected data after the JSON object")
	}
	if err := kvfile.CheckJSONEscapes(data); err != nil {
		return nil, fmt.Errorf("the rules are malformed: %w", err)
	}
	set := &parsedRules{RuleSet: &metapb.RuleSet{}, unversioned: f.Version == nil}
	if f.Version != nil {
		set.Version = *f.Version
	}
	for i, r := range f.Rules {
		p := &metapb.Rule{
			Name: r.Name, Replicas: r.Replicas, Require: r.Require, Allow: r.Allow,
			Forbid: r.Forbid, Spread: r.Spread, Isolation: r.Isolation, Leaders: r.Leaders,
			Keyspace: r.Keyspace,
		}
		set.Rules = append(set.Rules, p)
		if r.Keyspace != "" && r.Prefix == nil && r.PrefixB64 == nil {
			continue
		}
		if p.Prefix, err = kvfile.TextOrBase64Field("prefix", r.Prefix, r.PrefixB64); err != nil {
			return nil, fmt.Errorf("rule %d (%s): %w; the prefix \"\" matches all keys", i+1, r.Name,
				err)
		}
	}
	return set, nil
}

// readRules reads a file, or stdin for "-".
func readRules(a *cli.App, path string) (*parsedRules, error) {
	if path == "-" {
		return parseRules(a.Stdin)
	}
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close() //nolint:errcheck // read-only
	return parseRules(f)
}

const rulesHelp = `A rule applies to the keys with a given prefix. If several rules match a key, the longest prefix
wins. A default rule with the prefix "" must exist. Instead of a prefix, a rule may have a
"keyspace" field that names an etcd keyspace (see flotilla etcd ls).

  replicas         number of replicas per range: 1, 3, 5 or 7
  require, forbid  labels that a node must or must not have in its --locality
  allow            labels of which a node must have at least one
  spread           label key, such as zone, across which replicas are spread; if a zone is
                   lost, its replicas are replaced in the other zones
  isolation        like spread, but no zone ever holds a majority of the replicas, even if
                   that leaves lost replicas unreplaced
  leaders          labels of the nodes that should lead, in order of preference

An example rules file:

  {"rules": [
    {"name": "default", "prefix": "", "replicas": 3, "spread": "zone"},
    {"name": "eu", "prefix": "eu/", "replicas": 3, "require": ["region=eu"],
     "leaders": ["zone=eu-1"]}
  ]}`

func rulesCommand(a *cli.App) *cobra.Command {
	cmd := cli.Group(&cobra.Command{
		Use:   "rules",
		Short: "Show, check and replace the placement rules",
		Long:  rulesHelp,
		Example: `  flotilla placement rules get -o json > rules.json
  flotilla placement rules check rules.json
  flotilla placement rules set rules.json`,
	})
	cmd.AddCommand(rulesGetCommand(a), rulesCheckCommand(a), rulesSetCommand(a))
	return cmd
}

func rulesGetCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "get",
		Short: "Print the rules; -o json prints a file for rules set",
		Args:  cli.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.WithClient(cmd.Context(), func(ctx context.Context, c *client.Client) error {
				rules, err := ops.FetchRules(ctx, c)
				if err != nil {
					return err
				}
				return printRules(a, rules)
			})
		},
	}
}

// printRules prints a table, or indented JSON that a user can edit.
func printRules(a *cli.App, set *metapb.RuleSet) error {
	f := newRulesFile(set)
	if a.IsJSON() {
		e := json.NewEncoder(cli.SafeJSON{To: a.Stdout})
		e.SetEscapeHTML(false)
		e.SetIndent("", "  ")
		return e.Encode(f)
	}
	fmt.Fprintf(a.Stdout, "version %d\n", set.GetVersion())
	return a.PrintTable("RULE\tPREFIX\tREPLICAS\tREQUIRE\tFORBID\tSPREAD\tLEADERS",
		func(add func(string, ...any)) {
			for i, r := range f.Rules {
				keys := strconv.Quote(string(set.GetRules()[i].GetPrefix()))
				if r.Keyspace != "" {
					keys = "etcd " + r.Keyspace
				}
				add("%s\t%s\t%d\t%s\t%s\t%s\t%s", r.Name, keys, r.Replicas,
					r.requireText(), labelsText(r.Forbid), r.spreadText(),
					labelsText(r.Leaders))
			}
		})
}

// requireText returns the rule's REQUIRE column.
func (r ruleReport) requireText() string {
	if len(r.Allow) == 0 {
		return labelsText(r.Require)
	}
	return labelsText(append(slices.Clip(r.Require), strings.Join(r.Allow, " or ")))
}

// spreadText returns the rule's SPREAD column.
func (r ruleReport) spreadText() string {
	if r.Isolation != "" {
		return r.Isolation + ", isolated"
	}
	return humanize.OrDash(r.Spread)
}

func labelsText(labels []string) string { return humanize.OrDash(strings.Join(labels, ", ")) }

// previewReport is the JSON form of the effect of a rule change, whether previewed or applied.
type previewReport struct {
	Version          uint64   `json:"version"`
	Stored           bool     `json:"stored"`
	RangesAffected   uint64   `json:"ranges_affected"`
	ReplicasToMove   uint64   `json:"replicas_to_move"`
	BytesToMove      uint64   `json:"bytes_to_move"`
	ReplicasToRemove uint64   `json:"replicas_to_remove"` // removed without being replaced
	BytesToRemove    uint64   `json:"bytes_to_remove"`
	LeadersToMove    uint64   `json:"leaders_to_move"`
	RangesToSplit    uint64   `json:"ranges_to_split"`
	Warnings         []string `json:"warnings"`
	Examples         []string `json:"examples"`
	Faults           []string `json:"faults"`
}

func newPreviewReport(r *adminpb.SetRulesReply, stored bool) *previewReport {
	return &previewReport{
		Version: r.GetRules().GetVersion(), Stored: stored,
		RangesAffected: r.GetRangesAffected(), ReplicasToMove: r.GetReplicasToMove(),
		BytesToMove: r.GetBytesToMove(), LeadersToMove: r.GetLeadersToMove(),
		ReplicasToRemove: r.GetReplicasToRemove(), BytesToRemove: r.GetBytesToRemove(),
		RangesToSplit: r.GetRangesToSplit(),
		Warnings:      append([]string{}, r.GetWarnings()...),
		Examples:      append([]string{}, r.GetExamples()...),
		Faults:        append([]string{}, r.GetFaults()...),
	}
}

// moves reports whether the rule change would move any data or leaders.
func (p *previewReport) moves() bool {
	return p.RangesAffected+p.ReplicasToMove+p.LeadersToMove > 0
}

func (p *previewReport) print(w io.Writer) {
	for _, warning := range p.Warnings {
		fmt.Fprintf(w, "warning   %s\n", warning)
	}
	if !p.moves() {
		fmt.Fprintln(w, "moves     nothing: every range already satisfies these rules")
		return
	}
	fmt.Fprintf(w, "moves     %s (%s) and %s of %s\n", humanize.Plural(p.ReplicasToMove, "replica"),
		humanize.Bytes(int64(p.BytesToMove)), humanize.Plural(p.LeadersToMove, "leader"),
		humanize.Plural(p.RangesAffected, "range"))
	if p.ReplicasToRemove > 0 {
		fmt.Fprintf(w, "removes   %s (%s): the rules require fewer\n", humanize.Plural(p.ReplicasToRemove, "replica"),
			humanize.Bytes(int64(p.BytesToRemove)))
	}
	if p.RangesToSplit > 0 {
		fmt.Fprintf(w, "splits    %s at rule boundaries\n", humanize.Plural(p.RangesToSplit, "range"))
	}
	for _, example := range p.Examples {
		fmt.Fprintf(w, "example   %s\n", example)
	}
}

func sendRules(
	ctx context.Context, c *client.Client, set *metapb.RuleSet, dry bool,
) (*previewReport, error) {
	r, err := ops.SetRules(ctx, c, &adminpb.SetRulesRequest{Rules: set, DryRun: dry})
	if err != nil {
		return nil, err
	}
	return newPreviewReport(r, !dry && len(r.GetFaults()) == 0), nil
}

// previewRules sends a rule set as a dry run and returns what it would change. An unversioned set
// is given the current version.
func previewRules(
	ctx context.Context, c *client.Client, set *parsedRules,
) (*previewReport, error) {
	if set.unversioned {
		now, err := ops.FetchRules(ctx, c)
		if err != nil {
			return nil, err
		}
		set.Version = now.GetVersion()
		set.overwrites = set.Version != 0 && !sameRules(set.GetRules(), now.GetRules())
	}
	return sendRules(ctx, c, set.RuleSet, true)
}

// sameRules reports whether two lists have the same rules, in any order.
func sameRules(a, b []*metapb.Rule) bool {
	byName := func(x, y *metapb.Rule) int { return strings.Compare(x.GetName(), y.GetName()) }
	return slices.EqualFunc(
		slices.SortedFunc(slices.Values(a), byName), slices.SortedFunc(slices.Values(b), byName),
		func(x, y *metapb.Rule) bool { return proto.Equal(x, y) })
}

func rulesCheckCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "check FILE",
		Short: "Preview what a rule change would move",
		Long: `Check whether the cluster accepts the rules in FILE (- for stdin), and print what they would move.
Nothing is changed. The exit code is 1 if the rules are rejected.`,
		Example: `  flotilla placement rules check rules.json`,
		Args:    cli.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			set, err := readRules(a, args[0])
			if err != nil {
				return err
			}
			return a.WithClient(cmd.Context(), func(ctx context.Context, c *client.Client) error {
				p, err := previewRules(ctx, c, set)
				if err != nil {
					return err
				}
				if a.IsJSON() {
					return errors.Join(a.PrintJSON(p), ops.RulesError(p.Faults))
				}
				if err := ops.RulesError(p.Faults); err != nil {
					return err
				}
				p.print(a.Stdout)
				return nil
			})
		},
	}
}

func rulesSetCommand(a *cli.App) *cobra.Command {
	var yes bool
	cmd := &cobra.Command{
		Use:   "set FILE",
		Short: "Replace all rules; requires --yes if data or leaders would move",
		Long: `Replace all rules with those in FILE (- for stdin). If data or leaders would move, the command
prints how much, and changes nothing unless you pass --yes.

A file with a version replaces only that version of the rules; a new cluster has version 0. An
edited copy of the output of rules get -o json therefore cannot overwrite a concurrent change: the
command fails with exit code 4. A file without a version can only set the first rules, or repeat
the current ones.

` + rulesHelp,
		Example: `  flotilla placement rules set rules.json
  flotilla placement rules set - --yes < rules.json`,
		Args: cli.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			set, err := readRules(a, args[0])
			if err != nil {
				return err
			}
			return a.WithClient(cmd.Context(), func(ctx context.Context, c *client.Client) error {
				return setRules(ctx, a, c, set, yes)
			})
		},
	}
	cmd.Flags().BoolVar(&yes, "yes", false, "replace the rules even if data or leaders move")
	return cmd
}

func setRules(
	ctx context.Context, a *cli.App, c *client.Client, set *parsedRules, yes bool,
) error {
	p, err := previewRules(ctx, c, set)
	if err != nil {
		return err
	}
	if err := ops.RulesError(p.Faults); err != nil {
		return err
	}
	if set.overwrites {
		// The file's author may not know of a stored rule, such as one that etcd create has added.
		return cli.StatusError{Code: cli.ExitConflict, Err: fmt.Errorf(`nothing was changed, because the file has no version and could undo an earlier change of the rules: edit the output of flotilla placement rules get -o json, or add "version": %d to the file to replace them all`, set.Version)}
	}
	p.print(a.Stderr)
	if p.moves() && !yes {
		return cli.Usagef("nothing was changed: add --yes to allow these moves")
	}
	if p, err = sendRules(ctx, c, set.RuleSet, false); err != nil {
		return err
	}
	if err := ops.RulesError(p.Faults); err != nil {
		return err
	}
	if a.IsJSON() {
		return a.PrintJSON(p)
	}
	a.Logf("OK  version %d is in effect", p.Version)
	return nil
}
