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

# Usage: program NAME VERSION GO_PACKAGE. Installs a program and prints its path. The build from conda-forge is
# preferred, because compiling takes about a minute.
program() {
    local prefix=$build/$1-$2
    if [[ ! -x $prefix/bin/$1 ]]; then
        rm -rf "$prefix"
        if command -v micromamba >/dev/null; then
            micromamba create --quiet --yes --no-deps --prefix "$prefix" -c conda-forge "$1=$2" >&2 || return
        else
            GOBIN=$prefix/bin tool go install "$3" || return
        fi
    fi
    echo "$prefix/bin/$1"
}

# Prints one hash of the generator's inputs and outputs.
generated_hash() {
    (export LC_ALL=C && cat "$repo"/proto/proto/weft/v1/*.proto scripts/generate.sh weftv1/*.pb.go | sha256sum | cut -d' ' -f1)
}
