// Package store receives the generated client.
package store

// The client needs this module, so `go mod tidy` must keep it.
import _ "github.com/oapi-codegen/runtime"
