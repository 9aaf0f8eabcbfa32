package client

import (
	"bytes"
	"fmt"
	"reflect"
	"slices"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"

	"github.com/flotilla-kv/flotilla/proto/framecodec"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// frames is a stream that receives a fixed list of frames.
type frames struct {
	grpc.ClientStream
	left [][]byte
}

func (f *frames) RecvMsg(m any) error {
	data := f.left[0]
	f.left = f.left[1:]
	return framecodec.Codec{}.Unmarshal(mem.BufferSlice{mem.SliceBuffer(data)}, m)
}

func TestResponseDataOutlivesLaterFrames(t *testing.T) {
	t.Parallel()
	fields := reflect.TypeFor[kv.Response]()
	for i := range fields.NumField() {
		f := fields.Field(i)
		known := []string{"Value", "ResumeKey", "Rows", "Descriptors"}
		if f.Type.Kind() == reflect.Slice && !slices.Contains(known, f.Name) {
			t.Errorf("inbox.next does not know whether %s may be overwritten", f.Name)
		}
	}
	some := func(c byte) []byte { return bytes.Repeat([]byte{c}, 100) }
	of := func(r kv.Response) []byte { return kv.AppendResponses(nil, 1, []kv.Response{{ID: 1}, r}) }
	kinds := []kv.Response{
		{Value: some(1)},
		{Value: bytes.Repeat([]byte{1}, keptBytes-100)},
		{Value: bytes.Repeat([]byte{1}, keptBytes+1)}, // it stays in its frame
		{ResumeKey: some(1)},
		{Rows: []kv.KeyValue{{Key: some(1), Value: some(1)}}},
		{Descriptors: [][]byte{some(1)}},
		{Value: some(1), Rows: []kv.KeyValue{{Key: some(1)}}},
	}
	for _, want := range kinds {
		overwrites := of(kv.Response{Value: bytes.Repeat([]byte{9}, 250)})
		s := &frames{left: [][]byte{overwrites, of(want), overwrites, overwrites}}
		var in inbox
		var got kv.Response
		for i := range len(s.left) {
			f, err := in.next(s)
			if err != nil {
				t.Fatal(err)
			}
			if i == 1 {
				got = f.Responses[1]
			}
		}
		if !reflect.DeepEqual(got, want) {
			t.Errorf("received %.200s, which became %.200s", fmt.Sprint(want), fmt.Sprint(got))
		}
	}
}
