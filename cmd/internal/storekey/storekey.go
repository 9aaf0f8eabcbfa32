// Package storekey has the flags and the command of flotilla-node for the keys of an encrypted
// store.
package storekey

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"regexp"
	"strings"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/spf13/pflag"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/keyguard"
	"github.com/flotilla-kv/flotilla/internal/secretcmd"
	"github.com/flotilla-kv/flotilla/server/repair"
	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/store/encfs"
)

const (
	fileFlag, commandFlag         = "store-key", "store-key-command"
	fileVariable, commandVariable = "FLOTILLA_STORE_KEY", "FLOTILLA_STORE_KEY_COMMAND"

	maxFileBytes = 64 << 10
	// slowAfter is how long the keys may take before a warning says what the process waits for.
	slowAfter = 2 * time.Second
)

// Register defines the flags.
func Register(fs *pflag.FlagSet) {
	fs.String(fileFlag, "",
		"file with the keys of an encrypted store, one per line: the first encrypts, and all decrypt\n(see flotilla-node generate-key)")
	fs.String(commandFlag, "",
		"command that prints what the file of --store-key would hold; it runs once, without a shell")
}

// Load returns the keys that the flags or their variables name, for the store in dataDir. It
// returns none if neither is set. Errors never quote a key.
func Load(
	ctx context.Context, fs *pflag.FlagSet, dataDir string, log *slog.Logger,
) (keys encfs.Keys, err error) {
	path, hasPath := setting(fs, fileFlag, fileVariable)
	command, hasCommand := setting(fs, commandFlag, commandVariable)
	switch {
	case hasPath && hasCommand:
		return nil, cli.Usagef("--%s and --%s exclude each other: set only one, or its variable", fileFlag, commandFlag)
	case !hasPath && !hasCommand:
		return nil, nil
	}
	if err := keyguard.DisableCoreDumps(); err != nil {
		return nil, err
	}
	if hasPath {
		defer warnIfSlow(log, "waiting for the store key: nothing has finished writing the file of --store-key").Stop()
		keys, err = fromFile(ctx, path, dataDir)
	} else {
		defer warnIfSlow(log, "waiting for the store key: --store-key-command is still running, and has a minute to finish").Stop()
		keys, err = fromCommand(ctx, command)
	}
	if err == nil {
		return keys, nil
	}
	err = errors.New(Redact(err.Error()))
	if id := neededKey(dataDir); id != "" {
		return nil, fmt.Errorf("%w; %q needs store key %s", err, dataDir, id)
	}
	return nil, fmt.Errorf("%w; for a new store, create a key with flotilla-node generate-key", err)
}

func warnIfSlow(log *slog.Logger, message string) *time.Timer {
	return time.AfterFunc(slowAfter, func() { log.Warn(message) })
}

// neededKey returns the ID of the key that a directory needs, or "". An unfinished repair has moved
// the store's files aside, but records its key.
func neededKey(dataDir string) string {
	dir := store.Directory{FS: vfs.Default, Path: dataDir}
	if id := dir.NeededKey(); id != "" {
		return id
	}
	record, _ := repair.Load(dir) // the start reports a bad record
	return record.StoreKeyID
}

// setting counts an empty value as set. It often comes from a shell variable that is unset, and
// must not create a plain store.
func setting(fs *pflag.FlagSet, flag, variable string) (value string, set bool) {
	if f := fs.Lookup(flag); f.Changed {
		return f.Value.String(), true
	}
	return os.LookupEnv(variable)
}

func isKey(text string) bool {
	_, err := encfs.ParseKeys([]byte(text))
	return err == nil
}

// Redact hides what resembles a key, or most of one. A key may be given in place of a path or a
// command, and a command may print one in an error.
func Redact(text string) string {
	const minCapitals = 10 // a key in base64 has about 17, and a path has few
	text = regexp.MustCompile(`[0-9a-fA-F]{40,}`).ReplaceAllString(text, "[redacted]")
	resemblesKey := regexp.MustCompile(`[A-Za-z0-9+/_-]{40,}=?`)
	return resemblesKey.ReplaceAllStringFunc(text, func(run string) string {
		capitals := len(regexp.MustCompile(`[A-Z]`).FindAllString(run, -1))
		if capitals >= minCapitals || strings.HasSuffix(run, "=") || !strings.Contains(run, "/") {
			return "[redacted]"
		}
		return run
	})
}

func fromFile(ctx context.Context, path, dataDir string) (encfs.Keys, error) {
	var text []byte
	read := make(chan error, 1)
	go func() { //lint:allow bare-go opening a pipe without a writer cannot be interrupted
		var err error
		text, err = readFile(path)
		read <- err
	}()
	var err error
	select {
	case err = <-read:
	case <-ctx.Done():
		err = fmt.Errorf("stopped while waiting for %s", path)
	}
	switch {
	case path == "":
		return nil, fmt.Errorf("--%s is empty: specify the key file", fileFlag)
	case err != nil && isKey(path):
		return nil, fmt.Errorf("--%s must be the path of a key file, not the key itself", fileFlag)
	case err != nil:
		return nil, fmt.Errorf("--%s: %w", fileFlag, err)
	case cli.Within(path, dataDir):
		return nil, fmt.Errorf("--%s %s is inside the data directory, so every copy of the data would include it: move it to another volume", fileFlag, path)
	}
	keys, err := encfs.ParseKeys(text)
	if err != nil {
		return nil, fmt.Errorf("--%s %s: %w", fileFlag, path, err)
	}
	if err := keyguard.CheckFile(path); err != nil {
		return nil, fmt.Errorf("--%s: %w", fileFlag, err)
	}
	return keys, nil
}

// readFile also reads a pipe.
func readFile(path string) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close() //nolint:errcheck // read-only
	text, err := io.ReadAll(io.LimitReader(f, maxFileBytes+1))
	if len(text) > maxFileBytes {
		err = errors.New("the file is too large for a key file")
	}
	return text, err
}

func fromCommand(ctx context.Context, command string) (encfs.Keys, error) {
	text, err := secretcmd.Run(ctx, command, secretcmd.KeepDaemons)
	if err != nil && isKey(command) {
		return nil, fmt.Errorf("--%s must be a command that prints the key, not the key itself", commandFlag)
	} else if err != nil {
		return nil, fmt.Errorf("--%s %w", commandFlag, err)
	}
	keys, err := encfs.ParseKeys(text)
	if err != nil {
		return nil, fmt.Errorf("the output of --%s: %w", commandFlag, err)
	}
	return keys, nil
}
