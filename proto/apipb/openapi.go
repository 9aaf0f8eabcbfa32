// Package apipb holds the messages of the public API, and its OpenAPI description.
package apipb

import _ "embed"

// OpenAPI describes the API's HTTP routes. "make generate" derives it from flotilla.proto.
//
//lint:allow package-var an embedded file cannot be a constant
//go:embed openapi.json
var OpenAPI string
