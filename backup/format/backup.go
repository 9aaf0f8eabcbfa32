package format

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"

	"github.com/flotilla-kv/flotilla/backup/target"
)

const (
	// Version is the format number that this release writes, and the highest that it reads.
	Version = 1
	// ConfigName is the name of the object that describes a backup.
	ConfigName = "backup.json"

	maxConfigBytes = 1 << 20
	maxRecipients  = 32
)

// Errors of Init, Open and CheckCluster. They are wrapped with details and a remedy.
var (
	ErrNoBackup     = errors.New("no backup")
	ErrExists       = errors.New("a backup already exists")
	ErrWrongKey     = errors.New("wrong backup key")
	ErrOtherCluster = errors.New("backup of another cluster")
)

// ClusterID identifies the cluster that a backup belongs to.
type ClusterID uint64

// String formats the ID as nodes print it.
func (c ClusterID) String() string { return fmt.Sprintf("%016x", uint64(c)) }

// Key is a private key for an encrypted backup. Package agekey implements it, which keeps the
// cryptography out of binaries that write only unencrypted backups.
type Key interface {
	// Recipient returns the public key.
	Recipient() string
	// Encrypt returns a writer whose output any of the recipients can decrypt.
	Encrypt(dst io.Writer, recipients []string) (io.WriteCloser, error)
	// Decrypt fails with ErrWrongKey if the key is not among the recipients of src.
	Decrypt(src io.Reader) (io.Reader, error)
	// Secret returns bytes that only the recipients of an encrypted object can derive from it.
	Secret(object []byte) ([]byte, error)
}

// Backup is an open backup. It is safe for concurrent use, and holds no resources.
type Backup struct {
	target     target.Target
	cluster    ClusterID
	id         uint64
	key        Key // nil if the backup is not encrypted
	recipients []string
	secret     []byte // authenticates notes of promotions
	partBytes  int
	only       Timeline // see WithTimeline
	// marked is set once a row with marks is written, so that only one object is encoded twice.
	marked *atomic.Bool
}

// Config describes a new backup.
type Config struct {
	Cluster ClusterID
	// Key encrypts the backup. If it is nil, the backup is not encrypted.
	Key Key
	// Recipients are the public keys of further keys that can read the backup.
	Recipients []string
	// Seed, if not 0, replaces the random number in Backup.ID, for deterministic tests.
	Seed uint64
}

// configFile is the contents of backup.json.
type configFile struct {
	Format     int    `json:"format"`
	Cluster    string `json:"cluster"`
	ID         string `json:"id"`
	Encryption string `json:"encryption"` // "age" or "none"
	// Recipients is encrypted. It holds the two IDs and then the public keys, one per line.
	Recipients []byte `json:"recipients,omitempty"`
	Checksum   string `json:"checksum"` // of the other fields
}

func (c configFile) checksum() string {
	text := fmt.Appendf(nil, "%d %s %s %s %x",
		c.Format, c.Cluster, c.ID, c.Encryption, c.Recipients)
	return fmt.Sprintf("%x", sha256.Sum256(text))
}

func (c configFile) encode() []byte {
	data, _ := json.MarshalIndent(c, "", "  ") // cannot fail for these types
	return append(data, '\n')
}

// Init creates a backup in an empty target. If one exists, the error wraps ErrExists.
func Init(ctx context.Context, t target.Target, cfg Config) (*Backup, error) {
	b, config, err := newBackup(t, cfg)
	if err != nil {
		return nil, err
	}
	if err := CheckEmpty(ctx, t); err != nil {
		return nil, err
	}
	if err := b.put(ctx, ConfigName, config); err != nil {
		return nil, err
	}
	// Read it back, which tests the permissions and the key before any data depends on them.
	if b, err = Open(ctx, t, cfg.Key); err != nil {
		return nil, err
	}
	return b, b.CheckCluster(cfg.Cluster)
}

// CheckEmpty returns an error unless a new backup can be created in the target. Pruning must be
// free to delete there, so the target must not hold anything else.
func CheckEmpty(ctx context.Context, t target.Target) error {
	switch _, err := t.Get(ctx, ConfigName, maxConfigBytes); {
	case err == nil || errors.Is(err, target.ErrTooLarge):
		return fmt.Errorf("%w in %v: choose an empty location", ErrExists, t)
	case !errors.Is(err, target.ErrNotFound):
		return fmt.Errorf("read %s: %w", ConfigName, err)
	}
	for e, err := range t.List(ctx, "", "") {
		if errors.Is(err, target.ErrNotFound) {
			break
		}
		if err != nil {
			return err
		}
		if strings.HasPrefix(e.Name, probePrefix) {
			continue
		}
		if _, ours := ParseName(e.Name); ours {
			return configDamage("")
		}
		return fmt.Errorf("%v is not empty (it contains %q): choose a new directory or prefix for the backup", t, e.Name)
	}
	return nil
}

// newBackup validates cfg, and returns the backup and its backup.json.
func newBackup(t target.Target, cfg Config) (*Backup, []byte, error) {
	b := &Backup{target: t, cluster: cfg.Cluster, key: cfg.Key, partBytes: MaxPartBytes}
	b.marked = new(atomic.Bool)
	for b.id = cfg.Seed; b.id == 0; {
		var random [8]byte
		rand.Read(random[:])
		b.id = binary.BigEndian.Uint64(random[:])
	}
	c := configFile{Format: Version, Cluster: cfg.Cluster.String(), ID: b.ID(), Encryption: "none"}
	switch {
	case cfg.Cluster == 0:
		return nil, nil, errors.New("cannot create a backup without a cluster ID")
	case cfg.Key == nil && len(cfg.Recipients) > 0:
		return nil, nil, errors.New("an unencrypted backup cannot have recipients")
	case len(cfg.Recipients) >= maxRecipients:
		return nil, nil, fmt.Errorf("a backup can have at most %d keys", maxRecipients)
	case cfg.Key != nil:
		b.recipients = append([]string{cfg.Key.Recipient()}, cfg.Recipients...)
		slices.Sort(b.recipients)
		b.recipients = slices.Compact(b.recipients)
		var sealed bytes.Buffer
		w, err := cfg.Key.Encrypt(&sealed, b.recipients)
		if err != nil {
			return nil, nil, err
		}
		_, err = io.WriteString(w, c.Cluster+" "+c.ID+"\n"+strings.Join(b.recipients, "\n"))
		if err = errors.Join(err, w.Close()); err != nil {
			return nil, nil, err
		}
		c.Encryption, c.Recipients = "age", sealed.Bytes()
	}
	c.Checksum = c.checksum()
	return b, c.encode(), nil
}

// Open opens the backup in a target. key must be nil if and only if the backup is not encrypted, so
// that replacing backup.json cannot make a writer drop its encryption.
func Open(ctx context.Context, t target.Target, key Key) (*Backup, error) {
	c, err := readConfig(ctx, t)
	if err != nil {
		return nil, err
	}
	cluster, _ := parseNumber(c.Cluster)
	id, _ := parseNumber(c.ID)
	b := &Backup{target: t, cluster: ClusterID(cluster), id: id, key: key, partBytes: MaxPartBytes}
	b.marked = new(atomic.Bool)
	switch encrypted := c.Encryption == "age"; {
	case encrypted && key == nil:
		return nil, fmt.Errorf("%w: the backup in %v is encrypted; pass its key file with --backup-key or FLOTILLA_BACKUP_KEY", ErrWrongKey, t)
	case !encrypted && key != nil:
		return nil, fmt.Errorf("%w: a key was given, but according to %s the backup in %v is not encrypted; if that is expected, omit --backup-key and unset FLOTILLA_BACKUP_KEY", ErrWrongKey, ConfigName, t)
	case !encrypted:
		return b, nil
	}
	var text []byte
	r, err := key.Decrypt(bytes.NewReader(c.Recipients))
	if errors.Is(err, ErrWrongKey) {
		return nil, fmt.Errorf("%w: this key cannot decrypt %s in %v; use the key file that the backup was created with, or that of one of its recipients", ErrWrongKey, ConfigName, t)
	}
	if err == nil {
		text, err = io.ReadAll(r)
	}
	lines := strings.Split(string(text), "\n")
	if err != nil || lines[0] != c.Cluster+" "+c.ID ||
		len(lines) < 2 || len(lines) > 1+maxRecipients {
		return nil, configDamage("its encrypted section is invalid")
	}
	b.recipients = lines[1:]
	b.secret, err = key.Secret(c.Recipients)
	return b, err
}

func readConfig(ctx context.Context, t target.Target) (c configFile, err error) {
	data, err := t.Get(ctx, ConfigName, maxConfigBytes)
	switch {
	case errors.Is(err, target.ErrNotFound):
		if err := CheckEmpty(ctx, t); errors.Is(err, ErrDamaged) {
			return c, err
		}
		return c, fmt.Errorf("%w in %v: check the location, or create one with flotilla backup init", ErrNoBackup, t)
	case errors.Is(err, target.ErrTooLarge):
		return c, configDamage("it is too large")
	case err != nil:
		return c, fmt.Errorf("read %s: %w", ConfigName, err)
	}
	err = json.Unmarshal(data, &c)
	_, validCluster := parseNumber(c.Cluster)
	_, validID := parseNumber(c.ID)
	switch {
	case c.Format > Version:
		return c, fmt.Errorf("according to %s, the backup in %v has format %d, but this release reads only up to format %d: use a newer flotilla", ConfigName, t, c.Format, Version)
	case err != nil || c.Checksum != c.checksum() || !bytes.Equal(data, c.encode()):
		return c, configDamage("its contents do not match its checksum")
	case c.Format != Version || !validCluster || !validID ||
		c.Encryption != "age" && c.Encryption != "none":
		return c, configDamage("it has an invalid field")
	}
	return c, nil
}

func configDamage(reason string) error {
	return fmt.Errorf("%w; flotilla backup init --repair rebuilds it from the other objects",
		&DamageError{Name: ConfigName, Reason: reason})
}

// Replaced reports whether an intact backup.json in the target describes another backup.
func (b *Backup) Replaced(ctx context.Context) (bool, error) {
	c, err := readConfig(ctx, b.target)
	if errors.Is(err, ErrDamaged) { // a restore does without it
		return false, nil
	}
	return err == nil && c.ID != b.ID(), err
}

// Target returns the target that holds the backup.
func (b *Backup) Target() target.Target { return b.target }

// Cluster returns the cluster that the backup belongs to.
func (b *Backup) Cluster() ClusterID { return b.cluster }

// ID returns the 16 hex digits that distinguish this backup from others of the same cluster,
// however its location is spelled. Repair preserves them.
func (b *Backup) ID() string { return fmt.Sprintf("%016x", b.id) }

// Recipients returns the public keys that can read the backup, or nil if it is not encrypted.
func (b *Backup) Recipients() []string { return slices.Clone(b.recipients) }

// CheckCluster returns an error unless the backup belongs to the given cluster. Every writer must
// call it: a restored clone of a cluster must never write into the original's backup.
func (b *Backup) CheckCluster(id ClusterID) error {
	if id != b.cluster {
		return fmt.Errorf("%v is the %w (%v; this cluster is %v): check --endpoints, or give this cluster a backup of its own with flotilla backup init", b.target, ErrOtherCluster, b.cluster, id)
	}
	return nil
}

// WithPartBytes returns the same backup with a lower limit on the size of the parts and log files
// that it writes, so that tests get many parts from little data.
func (b *Backup) WithPartBytes(n int) *Backup {
	small := *b
	small.partBytes = min(max(n, 1), MaxPartBytes)
	return &small
}

func (b *Backup) put(ctx context.Context, name string, data []byte) error {
	if err := b.target.Put(ctx, name, data); err != nil {
		return fmt.Errorf("write %s: %w", name, err)
	}
	return nil
}

func (b *Backup) get(ctx context.Context, name string, limit int64) ([]byte, error) {
	data, err := b.target.Get(ctx, name, limit)
	if errors.Is(err, syscall.EIO) && name != ConfigName {
		// A bad sector fails one file, every time. A lost mount fails all, and is not damage.
		if _, other := b.target.Get(ctx, ConfigName, maxConfigBytes); other == nil {
			if data, err = b.target.Get(ctx, name, limit); errors.Is(err, syscall.EIO) {
				return nil, &DamageError{Name: name, Reason: "reading it fails with an I/O error"}
			}
		}
	}
	switch {
	case err == nil:
		return data, nil
	case errors.Is(err, target.ErrNotFound):
		return nil, &DamageError{Name: name}
	case errors.Is(err, target.ErrTooLarge):
		return nil, &DamageError{Name: name, Reason: "it is larger than when it was written"}
	default:
		return nil, fmt.Errorf("read %s: %w", name, err)
	}
}

// ErrDamaged matches every *DamageError.
var ErrDamaged = errors.New("the backup is damaged")

// DamageError reports an object that is missing or is not what was written. Unlike a failure of the
// target, it does not go away with a retry.
type DamageError struct {
	Name   string
	Reason string // empty if the object is missing
}

// Error implements error.
func (e *DamageError) Error() string {
	if e.Reason == "" {
		return fmt.Sprintf("backup object %s is missing", e.Name)
	}
	return fmt.Sprintf("backup object %s is damaged: %s", e.Name, e.Reason)
}

// Unwrap returns ErrDamaged.
func (e *DamageError) Unwrap() error { return ErrDamaged }

func damaged(name fmt.Stringer, format string, args ...any) error {
	return &DamageError{Name: name.String(), Reason: fmt.Sprintf(format, args...)}
}
