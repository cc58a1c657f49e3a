#!/usr/bin/env bash
# Regenerates the package weftv1 from the repository's .proto files.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/env.sh"

buf=$(program github.com/bufbuild/buf/cmd/buf v1.76.0)
export GOBIN=$build/plugins
tool go install google.golang.org/protobuf/cmd/protoc-gen-go
tool go install google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.6.2

rm -f weftv1/*.pb.go
PATH=$GOBIN:$PATH "$buf" generate "$repo/proto/proto" --path "$repo/proto/proto/weft/v1" --template '{
  "version": "v2",
  "plugins": [
    {"local": "protoc-gen-go", "out": ".", "opt": "module=weft.local/weft"},
    {"local": "protoc-gen-go-grpc", "out": ".", "opt": "module=weft.local/weft"}
  ]
}'
generated_hash >scripts/generated.sha256
