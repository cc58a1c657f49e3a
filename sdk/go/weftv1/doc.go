// Package weftv1 holds the generated messages and gRPC stubs of Weft's API.
//
// Use the stubs with Client.Conn for operations that package weft does not wrap.
package weftv1

//go:generate ../scripts/generate.sh
