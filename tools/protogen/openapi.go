//go:build ignore

package main

import (
	"encoding/json"
	"log"
	"regexp"
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"
)

// The public API, and its OpenAPI description.
const (
	apiSource = "proto/apipb/flotilla.proto"
	apiTarget = "proto/apipb/openapi.json"
)

// object is a JSON object.
type object = map[string]any

// openAPI describes the HTTP routes of the public API. The calls and their messages come from the
// .proto file, and the plain routes from keyRoutes.
func openAPI(file protoreflect.FileDescriptor) (string, error) {
	schemas, paths := object{"Listing": listingSchema()}, keyRoutes()
	for i := range file.Messages().Len() {
		m := file.Messages().Get(i)
		schemas[string(m.Name())] = messageSchema(m)
	}
	for i := range file.Enums().Len() {
		e := file.Enums().Get(i)
		schemas[string(e.Name())] = enumSchema(e)
	}
	for service := range file.Services().Len() {
		methods := file.Services().Get(service).Methods()
		for i := range methods.Len() {
			m := methods.Get(i)
			name := regexp.MustCompile(`(.)([A-Z])`).ReplaceAllString(string(m.Name()), "$1-$2")
			paths["/v1/"+strings.ToLower(name)] = object{"post": callOperation(m)}
		}
	}
	failure := object{"type": "object", "properties": object{"error": ref("Error")}}
	data, err := json.MarshalIndent(object{
		"openapi": "3.0.3",
		"info": object{
			"title": "Flotilla", "version": "1",
			"description": "The public API of the sharded keyspace. Generated from flotilla.proto by \"make generate\".",
		},
		"paths": paths, "security": []object{{}, {"token": []string{}}},
		"components": object{
			"schemas":         schemas,
			"responses":       object{"Error": response("The call failed.", jsonType, failure)},
			"securitySchemes": object{"token": object{"type": "http", "scheme": "bearer"}},
		},
	}, "", "  ")
	return string(data) + "\n", err
}

const jsonType = "application/json"

func ref(name protoreflect.Name) object {
	return object{"$ref": "#/components/schemas/" + string(name)}
}

func commentOf(d protoreflect.Descriptor) string {
	comment := d.ParentFile().SourceLocations().ByDescriptor(d).LeadingComments
	return strings.Join(strings.Fields(comment), " ")
}

func describe(schema object, text string) object {
	if text = strings.TrimSpace(text); text == "" {
		return schema
	}
	if schema["$ref"] != nil { // a reference cannot have siblings
		schema = object{"allOf": []object{schema}}
	}
	schema["description"] = text
	return schema
}

func messageSchema(m protoreflect.MessageDescriptor) object {
	properties := object{}
	for i := range m.Fields().Len() {
		f := m.Fields().Get(i)
		schema, text := fieldSchema(f), commentOf(f)
		if f.IsList() {
			schema = object{"type": "array", "items": schema}
		}
		if oneof := f.ContainingOneof(); oneof != nil {
			text += " At most one " + string(oneof.Name()) + " may be set."
		}
		properties[string(f.Name())] = describe(schema, text)
	}
	return describe(object{"type": "object", "properties": properties}, commentOf(m))
}

func fieldSchema(f protoreflect.FieldDescriptor) object {
	switch f.Kind() {
	case protoreflect.MessageKind:
		return ref(f.Message().Name())
	case protoreflect.EnumKind:
		return ref(f.Enum().Name())
	case protoreflect.BytesKind:
		return object{"type": "string", "format": "byte"}
	case protoreflect.BoolKind:
		return typed("boolean")
	case protoreflect.Uint32Kind:
		return object{"type": "integer", "minimum": 0}
	case protoreflect.Uint64Kind:
		return object{"type": "string", "pattern": "^[0-9]+$"}
	case protoreflect.Sint64Kind:
		return object{"type": "string", "pattern": "^-?[0-9]+$"}
	case protoreflect.StringKind:
		return typed("string")
	}
	log.Fatalf("%s has a kind without an OpenAPI schema: add it to fieldSchema", f.FullName())
	return nil
}

func enumSchema(e protoreflect.EnumDescriptor) object {
	var names []string
	text := commentOf(e) + "\n"
	for i := 1; i < e.Values().Len(); i++ { // 0 is never sent
		v := e.Values().Get(i)
		names = append(names, string(v.Name()))
		text += "\n- " + string(v.Name()) + ": " + commentOf(v)
	}
	return describe(object{"type": "string", "enum": names}, text)
}

func typed(name string) object { return object{"type": name} }

func param(in, name string, schema object, text string) object {
	return object{"in": in, "name": name, "schema": schema, "description": text, "required": in == "path"}
}

func content(contentType string, schema object) object {
	return object{contentType: object{"schema": schema}}
}

func response(text, contentType string, schema object) object {
	return object{"description": text, "content": content(contentType, schema)}
}

// operation adds what all operations have: a timeout, and errors.
func operation(id, text string, responses object, parameters ...object) object {
	responses["default"] = object{"$ref": "#/components/responses/Error"}
	return object{
		"operationId": id, "description": text, "responses": responses,
		"parameters": append(parameters,
			param("query", "timeout", typed("string"), "How long the node may take, such as 2s.")),
	}
}

func callOperation(m protoreflect.MethodDescriptor) object {
	contentType := jsonType
	if m.IsStreamingServer() {
		contentType = "application/x-ndjson"
	}
	o := operation(string(m.Name()), commentOf(m),
		object{"200": response("The call succeeded.", contentType, ref(m.Output().Name()))},
		param("query", "encoding", object{"type": "string", "enum": []string{"base64", "text"}},
			"With text, keys and values are UTF-8 instead of base64, in both directions."))
	o["requestBody"] = object{"required": true, "content": content(jsonType, ref(m.Input().Name()))}
	return o
}

// keyRoutes describes the plain routes of server/api/http_keys.go.
func keyRoutes() object {
	const rawType = "application/octet-stream"
	text, flag, raw := typed("string"), typed("boolean"), object{"type": "string", "format": "binary"}
	etag := object{"schema": text, "description": "The key's version, in quotes."}
	ifMatch := param("header", "If-Match", text, "ETags of which the key must have one, or * if it must exist.")
	write := []object{
		ifMatch, param("header", "If-None-Match", text, "ETags that the key must not have, or * if it must not exist."),
		param("header", "Idempotency-Key", text, "The request_id of a commit."),
	}
	value := response("The value.", rawType, raw)
	value["headers"] = object{
		"ETag": etag, "Flotilla-Expires-Ms": object{"schema": text, "description": "As expires_ms in Row."},
	}
	put := operation("PutKey", "Stores the body as the key's value.",
		object{"204": object{"description": "The value is stored.", "headers": object{"ETag": etag}}},
		append(write, param("query", "ttl", text, "When the value expires, such as 30s or 7d."))...)
	put["requestBody"] = object{"content": content(rawType, raw)}
	return object{
		"/v1/keys/{key}": object{
			"parameters": []object{param("path", "key", text,
				"The percent-encoded key. /v1/keys?key= is the same route, for proxies that normalize paths.")},
			"get": operation("GetKey", "Returns the key's value.",
				object{"200": value, "304": object{"description": "If-None-Match lists the key's ETag."}},
				ifMatch, param("header", "If-None-Match", text, "ETags whose values the client has.")),
			"put": put,
			"delete": operation("DeleteKey", "Deletes the key, which need not exist.",
				object{"204": object{"description": "The key is gone."}}, write...),
		},
		"/v1/keys": object{"get": operation("ListKeys", "Lists keys in order, from one snapshot.",
			object{"200": response("A page of keys.", jsonType, ref("Listing"))},
			param("query", "prefix", text, "As in Span."), param("query", "start", text, "As in Span."),
			param("query", "end", text, "As in Span."),
			param("query", "limit", typed("integer"), "The most keys in this page; the default is 1,000."),
			param("query", "reverse", flag, "Lists in descending order."),
			param("query", "keys_only", flag, "Omits the values."),
			param("query", "delimiter", text, "As in ReadRequest."),
			param("query", "cursor", text, "From the previous page of the same listing."))},
	}
}

func listingSchema() object {
	text, encoded := typed("string"), object{"type": "string", "format": "byte"}
	row := describe(object{"type": "object", "properties": object{
		"key": text, "key_b64": encoded, "value": text, "value_b64": encoded,
		"version": text, "expires_ms": text, "is_prefix": typed("boolean"),
	}}, "A key or value that is not UTF-8 is in key_b64 or value_b64. A common prefix has is_prefix, and no value or version.")
	return object{"type": "object", "properties": object{
		"rows": object{"type": "array", "items": row}, "snapshot": text, "cursor": text,
	}}
}
