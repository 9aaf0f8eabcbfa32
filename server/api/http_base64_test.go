package api

import (
	"encoding/base64"
	"fmt"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/flotilla-kv/flotilla/proto/apipb"
)

func TestEveryBytesFieldIsCheckedForText(t *testing.T) {
	t.Parallel()
	messages := apipb.File_proto_apipb_flotilla_proto.Messages()
	for i := range messages.Len() {
		for fields, j := messages.Get(i).Fields(), 0; j < fields.Len(); j++ {
			f := fields.Get(j)
			for _, name := range []string{f.TextName(), f.JSONName()} {
				err := refuseText(fmt.Appendf(nil, `{"name":"\\\":\\", %q : ["", "account\/ada"]}`, name))
				if (err != nil) != (f.Kind() == protoreflect.BytesKind) {
					t.Errorf("%s: %v", f.FullName(), err)
				}
			}
		}
	}
}

func TestOnlyWhatAnEncoderProducesIsBase64(t *testing.T) {
	t.Parallel()
	for _, e := range []*base64.Encoding{
		base64.StdEncoding, base64.RawStdEncoding, base64.URLEncoding, base64.RawURLEncoding,
	} {
		for _, form := range []string{"a%c", "a%c==", "ab%c", "ab%c=", "abc%c", "abcd\r\na%c==\r\n"} {
			for digit := '+'; digit <= 'z'; digit++ {
				text := fmt.Sprintf(form, digit)
				_, invalid := e.DecodeString(text)
				_, stray := e.Strict().DecodeString(text)
				err := refuseText(fmt.Appendf(nil, `{"key":%q}`, text))
				if invalid == nil && (err == nil) != (stray == nil) {
					t.Errorf("%q: %v", text, err)
				}
			}
		}
	}
}
