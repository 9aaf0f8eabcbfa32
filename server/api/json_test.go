package api

import (
	"bytes"
	"encoding/json"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"pgregory.net/rapid"

	"github.com/flotilla-kv/flotilla/proto/apipb"
)

// fillRandomly sets some of a message's fields, of any kind that the API may come to use.
func fillRandomly(t *rapid.T, m protoreflect.Message) {
	text := rapid.OneOf(rapid.String(), rapid.StringOf(rapid.RuneFrom([]rune("\"\\/\b\f\n\r\t\x00\x1f\x7f <&\u2028\ufffd"))))
	value := func(f protoreflect.FieldDescriptor, empty protoreflect.Value) protoreflect.Value {
		switch f.Kind() {
		case protoreflect.MessageKind:
			fillRandomly(t, empty.Message())
			return empty
		case protoreflect.BytesKind:
			if rapid.IntRange(0, 9).Draw(t, "binary") == 9 {
				return protoreflect.ValueOf(rapid.SliceOf(rapid.Byte()).Draw(t, "bytes"))
			}
			return protoreflect.ValueOf([]byte(text.Draw(t, "text")))
		case protoreflect.StringKind:
			return protoreflect.ValueOf(text.Draw(t, "string"))
		case protoreflect.BoolKind:
			return protoreflect.ValueOf(rapid.Bool().Draw(t, "bool"))
		case protoreflect.Uint32Kind:
			return protoreflect.ValueOf(rapid.Uint32().Draw(t, "uint32"))
		case protoreflect.Uint64Kind:
			return protoreflect.ValueOf(rapid.Uint64().Draw(t, "uint64"))
		case protoreflect.EnumKind:
			return protoreflect.ValueOf(protoreflect.EnumNumber(rapid.Int32Range(-1, 30).Draw(t, "enum")))
		}
		t.Fatalf("add the kind of %s here and to jsonWriter", f.FullName())
		return empty
	}
	for i, fields := 0, m.Descriptor().Fields(); i < fields.Len(); i++ {
		switch f := fields.Get(i); {
		case rapid.IntRange(0, 3).Draw(t, "unset") == 3:
		case f.IsList():
			list := m.Mutable(f).List()
			for range rapid.IntRange(0, 3).Draw(t, "length") {
				list.Append(value(f, list.NewElement()))
			}
		default:
			m.Set(f, value(f, m.NewField(f)))
		}
	}
}

// The reference is how release 0.5.0 encodes a response.
func TestJSONHasTheBytesOfProtojson(t *testing.T) {
	t.Parallel()
	twins := newTextEncoding()
	reference := func(m proto.Message, text bool) ([]byte, error) {
		if text {
			twin := twins.twinOf(m)
			if err := copyMessage(m, twin); err != nil {
				return nil, err
			}
			m = twin
		}
		data, err := protojson.MarshalOptions{UseProtoNames: true, EmitDefaultValues: true}.Marshal(m)
		var line bytes.Buffer
		if err == nil {
			err = json.Compact(&line, data)
		}
		return line.Bytes(), err
	}
	responses := []proto.Message{&apipb.Error{}, &apipb.BatchResponse{}}
	methods := apipb.File_proto_apipb_flotilla_proto.Services().Get(0).Methods()
	for i := range methods.Len() {
		kind, err := protoregistry.GlobalTypes.FindMessageByName(methods.Get(i).Output().FullName())
		if err != nil {
			t.Fatal(err)
		}
		responses = append(responses, kind.New().Interface())
	}
	for _, kind := range responses {
		rapid.Check(t, func(t *rapid.T) {
			m := kind.ProtoReflect().New()
			fillRandomly(t, m)
			for _, text := range []bool{false, true} {
				want, wantErr := reference(m.Interface(), text)
				got, err := jsonLine("", m.Interface(), "", text)
				if (err != nil) != (wantErr != nil) || err == nil && !bytes.Equal(got, want) {
					t.Fatalf("text %v:\n got %s, %v\nwant %s, %v", text, got, err, want, wantErr)
				}
			}
		})
	}
}
