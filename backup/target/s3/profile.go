package s3

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"gopkg.in/ini.v1"

	"github.com/flotilla-kv/flotilla/internal/secretcmd"
)

// profile holds the settings of an AWS profile. The client library reads only its credentials.
// A nested setting has a name like "s3.endpoint_url".
type profile map[string]string

func profileName() string {
	return cmp.Or(os.Getenv("AWS_PROFILE"), os.Getenv("AWS_DEFAULT_PROFILE"), "default")
}

// loadProfile reads the selected profile from the shared config and credentials files. Only the
// default profile may be missing.
func loadProfile() (profile, error) {
	config, err := loadShared("AWS_CONFIG_FILE", "config")
	if err != nil {
		return nil, err
	}
	secrets, err := loadShared("AWS_SHARED_CREDENTIALS_FILE", "credentials")
	if err != nil {
		return nil, err
	}
	p, name := profile{}, profileName()
	// AWS's tools ignore [NAME] in the config file. It is a common mistake for [profile NAME], and
	// ignoring its endpoint would send the backup to Amazon.
	if p.add(config, name)+p.add(config, "profile "+name)+p.add(secrets, name) == 0 &&
		name != "default" {
		return nil, fmt.Errorf("the AWS profile %q does not exist: check AWS_PROFILE, AWS_CONFIG_FILE and AWS_SHARED_CREDENTIALS_FILE", name)
	}
	if services := p["services"]; services != "" && p.add(config, "services "+services) == 0 {
		return nil, fmt.Errorf("the AWS profile %q refers to a missing section: add [services %s] to the config file", name, services)
	}
	return p, nil
}

// loadShared parses the file that a variable names, or else the one in ~/.aws.
func loadShared(variable, name string) (*ini.File, error) {
	path := os.Getenv(variable)
	home, _ := os.UserHomeDir()
	if rest, ok := strings.CutPrefix(path, "~/"); ok {
		path = filepath.Join(home, rest)
	}
	if path == "" {
		// A service may have no home directory, or no access to it.
		path = filepath.Join(home, ".aws", name)
		if _, err := os.Stat(path); home == "" || err != nil {
			return ini.Empty(), nil
		}
	}
	data, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("cannot read the AWS profile: %w", err)
	}
	file, err := ini.LoadSources(ini.LoadOptions{
		AllowNestedValues: true, SpaceBeforeInlineComment: true, PreserveSurroundedQuote: true,
		InsensitiveKeys: true, IgnoreContinuation: true,
	}, unindent(data))
	if err != nil {
		// The parser's message may quote a line of the file, and so a secret.
		return nil, fmt.Errorf("cannot parse %s: each line must be a [section], a comment, or name = value", path)
	}
	return file, nil
}

// unindent removes the indentation of every line that is not nested. AWS's tools nest a line only
// if it is indented further than its parent, but the parser would nest any indented line.
func unindent(data []byte) (out []byte) {
	parent := -1 // the indentation of the last setting, if it has no value
	for line := range bytes.Lines(data) {
		rest := bytes.TrimLeft(line, " \t")
		text, indent := bytes.TrimSpace(rest), len(line)-len(rest)
		switch {
		case len(text) == 0 || text[0] == '#' || text[0] == ';':
			continue
		case parent >= 0 && indent > parent:
			rest = line
		case bytes.IndexByte(text, '=') == len(text)-1:
			parent = indent
		default:
			parent = -1
		}
		out = append(out, rest...)
	}
	return out
}

// add copies the settings of the sections with a name, and returns the number of those sections.
func (p profile) add(file *ini.File, name string) (found int) {
	for _, section := range file.Sections() {
		if strings.Join(secretcmd.SplitWords(section.Name()), " ") != name {
			continue
		}
		found++
		for _, key := range section.Keys() {
			p[key.Name()] = key.Value()
			for _, line := range key.NestedValues() {
				nested, value, _ := strings.Cut(line, "=")
				p[key.Name()+"."+strings.TrimSpace(nested)] = strings.TrimSpace(value)
			}
		}
	}
	return found
}

// get returns a setting without quotes. One that is specific to S3 takes precedence.
func (p profile) get(name string) string {
	return strings.Trim(cmp.Or(p["s3."+name], p["s3api."+name], p[name]), `"'`)
}
