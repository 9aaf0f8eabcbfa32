package authmatrix

import (
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// A new method, or a new field with a key or a lease, must get a row.
func TestTheMatrixHasEveryCallAndEveryKeyField(t *testing.T) {
	t.Parallel()
	used := map[protoreflect.FullName]bool{}
	var mark func(m protoreflect.Message)
	mark = func(m protoreflect.Message) {
		m.Range(func(f protoreflect.FieldDescriptor, v protoreflect.Value) bool {
			switch used[f.FullName()] = true; {
			case f.Message() == nil:
			case f.IsList():
				for i := range v.List().Len() {
					mark(v.List().Get(i).Message())
				}
			default:
				mark(v.Message())
			}
			return true
		})
	}
	var requests []protoreflect.MessageDescriptor
	for _, line := range Requests() {
		m, request := Parse(t, line)
		used[protoreflect.FullName("etcdserverpb."+m.Name)] = true
		requests = append(requests, m.Request)
		mark(request.ProtoReflect())
	}
	services := pb.File_rpc_proto.Services()
	for i := range services.Len() {
		for j, methods := 0, services.Get(i).Methods(); j < methods.Len(); j++ {
			if name := methods.Get(j).FullName(); !used[name] {
				t.Errorf("no row calls %s", name)
			}
		}
	}
	seen := map[protoreflect.FullName]bool{}
	for ; len(requests) > 0; requests = requests[1:] {
		for i, fields := 0, requests[0].Fields(); i < fields.Len(); i++ {
			f := fields.Get(i)
			if seen[f.FullName()] {
				continue
			}
			if seen[f.FullName()] = true; f.Message() != nil {
				requests = append(requests, f.Message())
			}
			isKey := f.Kind() == protoreflect.BytesKind && f.Name() != "value"
			isLease := f.Name() == "lease" && !strings.Contains(string(f.FullName()), "Compare")
			if (isKey || isLease) && !used[f.FullName()] {
				t.Errorf("no row sets %s", f.FullName())
			}
		}
	}
}
