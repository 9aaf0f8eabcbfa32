package encfs

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"strings"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
)

const path = "data/engine/file"

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// keysOf returns one fixed key for each number.
func keysOf(t testing.TB, numbers ...int) Keys {
	t.Helper()
	var text []byte
	for _, n := range numbers {
		text = fmt.Appendf(text, "%064x\n", n)
	}
	keys, err := ParseKeys(text)
	must(t, err)
	return keys
}

func newDisk(t testing.TB) *vfs.MemFS {
	t.Helper()
	disk := vfs.NewMem()
	must(t, disk.MkdirAll("data/engine", 0o755))
	return disk
}

func write(t testing.TB, fs vfs.FS, name string, data []byte) {
	t.Helper()
	f, err := fs.Create(name, vfs.WriteCategoryUnspecified)
	must(t, err)
	_, err = f.Write(bytes.Clone(data))
	must(t, errors.Join(err, f.Close()))
}

func read(fs vfs.FS, name string) ([]byte, error) {
	f, err := fs.Open(name)
	if err != nil {
		return nil, err
	}
	data, err := io.ReadAll(f)
	return data, errors.Join(err, f.Close())
}

func mustRead(t testing.TB, fs vfs.FS, name string) []byte {
	t.Helper()
	data, err := read(fs, name)
	must(t, err)
	return data
}

func TestReadsAndWritesOfAnySizeEqualOneCTRStream(t *testing.T) {
	t.Parallel()
	random, disk, keys := rand.New(rand.NewPCG(1, 2)), newDisk(t), keysOf(t, 1)
	plain := make([]byte, 2<<20) // the counter carries into its third byte
	_, _ = rand.NewChaCha8([32]byte{}).Read(plain)
	f, err := Wrap(disk, "data", keys).Create(path, vfs.WriteCategoryUnspecified)
	must(t, err)
	for rest := bytes.Clone(plain); len(rest) > 0; {
		n, err := f.Write(rest[:min(random.IntN(1<<random.IntN(15)), len(rest))])
		must(t, err)
		rest = rest[n:]
	}
	must(t, f.Close())

	stored := mustRead(t, disk, path)
	fileKey, err := keys.readHeader(bytes.NewReader(stored)).fileKey()
	must(t, err)
	block, err := aes.NewCipher(fileKey)
	must(t, err)
	want := make([]byte, len(plain))
	cipher.NewCTR(block, make([]byte, aes.BlockSize)).XORKeyStream(want, plain)
	if len(fileKey) != 32 || !bytes.Equal(stored[HeaderBytes:], want) {
		t.Fatal("the file is not one AES-256-CTR stream")
	}
	f, err = Wrap(disk, "data", keys).Open(path)
	must(t, err)
	defer f.Close()
	for range 2000 {
		at, got := random.IntN(len(plain)), make([]byte, random.IntN(1<<random.IntN(17)))
		n, err := f.ReadAt(got, int64(at))
		want := plain[at:min(at+len(got), len(plain))]
		if !bytes.Equal(got[:n], want) || (n < len(got)) != errors.Is(err, io.EOF) {
			t.Fatalf("read %d of %d bytes at %d, or wrong ones: %v", n, len(got), at, err)
		}
	}
}

func TestTheCounterDoesNotWrapInAHugeFile(t *testing.T) {
	t.Parallel()
	f := &file{block: newCipher(make([]byte, keyBytes))}
	for _, counter := range []uint64{1<<28 - 1, 1<<32 - 1, 1<<40 - 1} {
		got, want := make([]byte, 2*aes.BlockSize), make([]byte, aes.BlockSize)
		f.decrypt(got, int64(counter*aes.BlockSize))
		binary.BigEndian.PutUint64(want[8:], counter+1)
		if f.block.Encrypt(want, want); !bytes.Equal(got[aes.BlockSize:], want) {
			t.Errorf("wrong key stream after block %#x", counter)
		}
	}
}

func TestOnlyFilesDirectlyInTheRootArePlain(t *testing.T) {
	t.Parallel()
	for _, root := range []string{"data", "data/", "./data", "data/engine/.."} {
		disk, secret := newDisk(t), []byte("a secret value")
		fs := Wrap(disk, root, keysOf(t, 1))
		for name, plain := range map[string]bool{"data/IDENTITY": true, path: false} {
			write(t, fs, name, secret)
			info, err := fs.Stat(name)
			must(t, err)
			if bytes.Contains(mustRead(t, disk, name), secret) != plain || info.Size() != int64(len(secret)) {
				t.Errorf("root %q: %s has %d bytes, or the wrong form", root, name, info.Size())
			}
		}
	}
}

func TestAReusedNameGetsANewKeyStream(t *testing.T) {
	t.Parallel()
	disk := newDisk(t)
	stream := func() []byte {
		write(t, Wrap(disk, "data", keysOf(t, 1)), path, make([]byte, 32))
		return mustRead(t, disk, path)[HeaderBytes:]
	}
	if first := stream(); bytes.Equal(first, stream()) {
		t.Error("two files share a key stream")
	}
}

// fullFile accepts half of each write.
type fullFile struct{ vfs.File }

func (f fullFile) Write(p []byte) (int, error) {
	n, _ := f.File.Write(p[:len(p)/2])
	return n, syscall.ENOSPC
}

func TestEveryWayToEncryptAnOffsetTwiceFails(t *testing.T) {
	t.Parallel()
	const category = vfs.WriteCategoryUnspecified
	disk := newDisk(t)
	fs := Wrap(disk, "data", keysOf(t, 1))
	created, err := fs.Create(path, category)
	must(t, err)
	_, err = created.Write([]byte("0123456789"))
	must(t, err)
	_, err = created.WriteAt(make([]byte, 10), 10)
	must(t, err)
	if !bytes.HasSuffix(mustRead(t, disk, path), make([]byte, 10)) {
		t.Error("the zeros were encrypted")
	}
	opened, err := fs.Open(path)
	must(t, err)
	refused := func(what string) func(result any, err error) {
		return func(_ any, err error) {
			if !errors.Is(err, errAppendOnly) {
				t.Errorf("%s: %v", what, err)
			}
		}
	}
	refused("zeros over data")(created.WriteAt(make([]byte, 2), 9))
	refused("data ahead")(created.WriteAt([]byte{0, 1}, 10))
	refused("a reader's write")(opened.Write([]byte("x")))
	refused("a reader's zeros")(opened.WriteAt([]byte{0}, 0))
	refused("OpenReadWrite")(fs.OpenReadWrite(path, category))
	refused("ReuseForWrite")(fs.ReuseForWrite(path, path+"2", category))
	created.(*file).raw = fullFile{created.(*file).raw}
	if _, err := created.Write([]byte("abcd")); !errors.Is(err, syscall.ENOSPC) {
		t.Fatal(err)
	}
	refused("a write after a failed one")(created.Write([]byte("xy")))
}

func TestEachSealHasItsOwnNonce(t *testing.T) {
	t.Parallel()
	key, fileKey := keysOf(t, 1)[0], make([]byte, keyBytes)
	if first := key.seal(fileKey); bytes.Equal(first[nonceAt:sealedAt], key.seal(fileKey)[nonceAt:sealedAt]) {
		t.Error("a nonce is used twice")
	}
}

func TestWhatAHeaderMeans(t *testing.T) {
	t.Parallel()
	secret, keys := []byte("a secret value"), keysOf(t, 1)
	disk := newDisk(t)
	write(t, Wrap(disk, "data", keys), path, secret)
	stored := mustRead(t, disk, path)
	good, damaged := stored[:blockBytes], make([]byte, blockBytes)
	foreign := keysOf(t, 2)[0].seal(make([]byte, keyBytes))
	changed := func(at int) []byte { // with a correct checksum
		block := bytes.Clone(good)
		block[at]++
		binary.BigEndian.PutUint32(block[checksumAt:], checksum(block))
		return block
	}
	for i, c := range []struct {
		a, b []byte
		want error
	}{
		{good, damaged, nil},
		{good, foreign, nil},
		{damaged, damaged, ErrDamaged},
		{changed(sealedAt), damaged, ErrDamaged},
		{foreign, damaged, KeyError{keysOf(t, 2).ID()}},
		{changed(versionAt), damaged, ErrNewerFormat},
	} {
		for _, blocks := range [][][]byte{{c.a, c.b}, {c.b, c.a}} {
			write(t, disk, path, bytes.Join(append(blocks, stored[HeaderBytes:]), nil))
			got, err := read(Wrap(disk, "data", keys), path)
			if !errors.Is(err, c.want) || err == nil && !bytes.Equal(got, secret) {
				t.Errorf("case %d: got %q, %v; want %v", i, got, err, c.want)
			}
		}
	}
	for at := range slotBytes { // one flipped bit is never a wrong key
		block := bytes.Clone(good)
		block[at] ^= 1
		if err := keys.readSlot(bytes.NewReader(block), 0).err; !errors.Is(err, ErrDamaged) {
			t.Errorf("byte %d: %v", at, err)
		}
	}
	for _, torn := range [][]byte{nil, good[:40], good, make([]byte, HeaderBytes)} {
		write(t, disk, path, torn)
		if got := mustRead(t, Wrap(disk, "data", keys), path); len(got) > 0 {
			t.Errorf("a header of %d bytes has contents", len(torn))
		}
	}
}

func TestKeyFilesAsPeopleSaveThem(t *testing.T) {
	t.Parallel()
	secret := bytes.Repeat([]byte{0xfb, 0xff}, keyBytes/2)
	line, want := base64.StdEncoding.EncodeToString(secret), deriveKey(secret).String()
	for _, text := range []string{
		line, line + "\n", "\ufeff" + line + "\r\n", "# old\n\n  " + line + " \n" + strings.Repeat("0", 64),
		strings.TrimRight(line, "="), base64.URLEncoding.EncodeToString(secret), fmt.Sprintf("%X", secret),
		"\xff\xfe" + strings.Join(strings.Split(line+"\r\n", ""), "\x00") + "\x00",
	} {
		if keys, err := ParseKeys([]byte(text)); err != nil || keys.ID() != want {
			t.Errorf("%q: %v, %v", text, keys, err)
		}
	}
	for _, text := range []string{"", "# only\n", line[:40], line + line, line + "\n" + line[1:], string(secret)} {
		if _, err := ParseKeys([]byte(text)); err == nil || strings.Contains(err.Error(), line[4:12]) {
			t.Errorf("%q: %v", text, err)
		}
	}
	text, id := GenerateKey()
	if keys, err := ParseKeys(text); err != nil || fmt.Sprintf("%v %+v", keys, keys[0]) != "["+id+"] "+id {
		t.Errorf("generated %s, but parsed %v, %v", id, keys, err)
	}
}

func FuzzParseKeys(f *testing.F) {
	text, _ := GenerateKey()
	f.Add(text)
	f.Add([]byte("\xff\xfe#\x00\n"))
	f.Fuzz(func(t *testing.T, text []byte) {
		if keys, err := ParseKeys(text); (err == nil) != (len(keys) > 0) {
			t.Errorf("%v, %v", keys, err)
		}
	})
}
