#!/usr/bin/env bash
# Builds and checks the Go SDK. Usage: ci.sh prepare | lint | test | proof | api CHECKOUT | driver | bench weft|nats ADDRESS EVENTS
set -euo pipefail
if [[ ${WEFT_BIN:-} == */* ]]; then
    WEFT_BIN=$(realpath "$WEFT_BIN")
fi
if [[ ${1:-} == api ]]; then
    checkout=$(realpath "$2")
fi
source "$(dirname "${BASH_SOURCE[0]}")/scripts/env.sh"
export WEFT_BIN=${WEFT_BIN:-${CARGO_TARGET_DIR:-$repo/target}/debug/weft}

lint() {
    local unformatted
    unformatted=$(gofmt -l .)
    if [[ -n $unformatted ]]; then
        echo "run gofmt -w on: $unformatted" >&2
        exit 1
    fi
    if [[ $(generated_hash) != "$(<scripts/generated.sha256)" ]]; then
        echo "weftv1 does not match the .proto files; run sdk/go/scripts/generate.sh" >&2
        exit 1
    fi
    local staticcheck
    staticcheck=$(program honnef.co/go/tools/cmd/staticcheck v0.8.2)
    tool go vet -tags=grpcnotrace,proof ./...
    tool "$staticcheck" ./...
    list_api "$repo" | "$repo/checks/compat/check-api.sh" go
}

# Prints the public API of the SDK in the checkout $1.
list_api() {
    tool go build -o "$build/" ./internal/apilist
    (cd "$1/sdk/go" && tool "$build/apilist")
}

case ${1:-} in
prepare)
    tool go build -ldflags=-s -o "$build/" ./internal/conformance
    # The lint and test steps can run at the same time, and would each compile these packages.
    tool go build ./wefttest archive/zip testing/synctest testing/fstest testing/internal/testdeps
    ;;
lint) lint ;;
test) tool go test -count=1 -vet=off -timeout=15m ./... ;;
proof) tool go test -count=1 -vet=off -timeout=15m -tags=grpcnotrace,proof -run GitURL ./internal/packaging ;;
api) list_api "$checkout" ;;
driver) exec "$build/conformance" ;;
bench)
    tool go -C bench build -o "$build/bench" . >&2
    exec "$build/bench" "${@:2}"
    ;;
*)
    echo "usage: ci.sh prepare | lint | test | proof | api CHECKOUT | driver | bench weft|nats ADDRESS EVENTS" >&2
    exit 2
    ;;
esac
