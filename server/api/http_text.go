package api

import (
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/flotilla-kv/flotilla/internal/invariant"
	"github.com/flotilla-kv/flotilla/proto/apipb"
)

// textEncoding decodes ?encoding=text. It has a twin of each message in which bytes are strings.
// Twins have the same binary encoding, so a message converts through that.
type textEncoding struct {
	twins protoreflect.MessageDescriptors
}

func newTextEncoding() textEncoding {
	file := protodesc.ToFileDescriptorProto(apipb.File_proto_apipb_flotilla_proto)
	for _, m := range file.MessageType {
		for _, f := range m.Field {
			if f.GetType() == descriptorpb.FieldDescriptorProto_TYPE_BYTES {
				f.Type = descriptorpb.FieldDescriptorProto_TYPE_STRING.Enum()
			}
		}
	}
	twins, err := protodesc.NewFile(file, nil)
	invariant.Check(err == nil, "derive the text encoding: %v", err)
	return textEncoding{twins.Messages()}
}

func (t textEncoding) twinOf(m proto.Message) proto.Message {
	return dynamicpb.NewMessage(t.twins.ByName(proto.MessageName(m).Name()))
}

func copyMessage(from, to proto.Message) error {
	data, err := proto.Marshal(from)
	if err != nil {
		return err
	}
	return proto.Unmarshal(data, to)
}

func (t textEncoding) decode(body []byte, request proto.Message) error {
	twin := t.twinOf(request)
	if err := protojson.Unmarshal(body, twin); err != nil {
		return invalidJSON(request, err, "")
	}
	return copyMessage(twin, request)
}
