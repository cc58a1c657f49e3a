# Shared by ci.sh and generate.sh. Every step uses the same compiler flags, so that gRPC is compiled once.
sdk=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
repo=$(cd "$sdk/../.." && pwd)
build=${WEFT_SDK_BUILD:-$repo/target/sdk/go}
mkdir -p "$build"
build=$(cd "$build" && pwd)
cd "$sdk"

export CGO_ENABLED=0 GOWORK=off
export GOFLAGS='-buildvcs=false -tags=grpcnotrace -gcflags=all=-dwarf=false'

# Runs a compiler or linter with less garbage collection, which saves about a third of its CPU time.
tool() {
    GOGC=400 "$@"
}

# Usage: program GO_PACKAGE VERSION. Installs a program unless it exists, and prints its path.
program() {
    local name=${1##*/}
    local directory=$build/$name-$2
    if [[ ! -x $directory/$name ]]; then
        GOBIN=$directory tool go install "$1@$2" || return
    fi
    echo "$directory/$name"
}

# Prints one hash of the generator's inputs and outputs.
generated_hash() {
    (export LC_ALL=C && cat "$repo"/proto/proto/weft/v1/*.proto scripts/generate.sh weftv1/*.pb.go | sha256sum | cut -d' ' -f1)
}
