// Package target stores the objects of a backup under names, in a directory or, for tests, in
// memory. Package s3 adds object stores; it is separate so that nodes do not link its client.
//
// A target has four calls, and none of them is conditional: some object stores accept a create-only
// write over an existing object. Objects are small enough to be held in memory, so each takes one
// request and appears whole or not at all.
package target

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"regexp"
)

// Target is a flat store of named objects. Its methods are safe for concurrent use.
type Target interface {
	// Put stores an object atomically and durably. After an error, the object may exist.
	Put(ctx context.Context, name string, data []byte) error
	// Get returns an object. It fails with ErrNotFound, or with ErrTooLarge if the object has more
	// than limit bytes.
	Get(ctx context.Context, name string, limit int64) ([]byte, error)
	// List yields, in byte order, the objects whose names begin with prefix and sort after the name
	// after. An incomplete listing ends with an error. Objects that are put or deleted during the
	// listing may or may not appear.
	List(ctx context.Context, prefix, after string) iter.Seq2[Entry, error]
	// Delete removes an object durably. It succeeds if the object does not exist.
	Delete(ctx context.Context, name string) error
	// String returns the target's location, which never contains credentials.
	String() string
}

// Entry is an object in a listing. Its name is untrusted: anything may have been stored there.
type Entry struct {
	Name string
	Size int64
}

// Errors of Target.Get.
var (
	ErrNotFound = errors.New("the object does not exist")
	ErrTooLarge = errors.New("the object is larger than expected")
)

var validName = regexp.MustCompile(`^[0-9a-z][0-9a-z.-]*(/[0-9a-z][0-9a-z.-]*){0,3}$`)

// CheckName returns an error unless name is safe as a relative path: up to four segments of
// lowercase letters, digits, dots and hyphens, none of which begins with a dot.
func CheckName(name string) error {
	if !validName.MatchString(name) {
		return fmt.Errorf("invalid object name %q", name)
	}
	return nil
}

// ReadSized reads an object whose size is known, within the limit of Target.Get.
func ReadSized(r io.Reader, size, limit int64) ([]byte, error) {
	if size > limit {
		return nil, ErrTooLarge
	}
	data := make([]byte, size)
	if _, err := io.ReadFull(r, data); errors.Is(err, io.EOF) {
		// Do not wrap the error: a caller could mistake io.EOF for the end of its own stream.
		return nil, fmt.Errorf("reading %d bytes failed: %v", size, err)
	} else if err != nil {
		return nil, fmt.Errorf("reading %d bytes failed: %w", size, err)
	}
	return data, nil
}
