#!/usr/bin/env bash
# Usage: ci.sh prepare | lint | test | proof | api CHECKOUT | driver | bench weft|nats ADDRESS EVENTS
# Builds in a copy of this directory below $WEFT_SDK_BUILD, so the checkout stays unchanged.
set -euo pipefail

sdk=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
repository=$(cd "$sdk/../.." && pwd)
build=${WEFT_SDK_BUILD:-$repository/target/sdk/typescript}
[[ $build == /* ]] || build=$PWD/$build
package=$build/package
guide=$repository/docs/clients/typescript.md
sources=(README.md bench conformance eslint.config.mjs examples package-lock.json package.json scripts src test tsconfig.json)
export npm_config_audit=false npm_config_fund=false npm_config_update_notifier=false

source_files() { (cd "$sdk" && find "${sources[@]}" -name node_modules -prune -o -type f -print | LC_ALL=C sort); }

copy_sources() { mkdir -p "$1" && source_files | tar -C "$sdk" -cf - -T - | tar -C "$1" -xf -; }

# Runs a command unless it has already succeeded with the same input, which is read from standard input.
unless_current() {
    local stamp=$build/$1.stamp digest
    digest=$(cksum)
    [[ -f $stamp && $(<"$stamp") == "$digest" ]] && return
    rm -f "$stamp"
    "${@:2}" >&2 </dev/null
    echo "$digest" >"$stamp"
}

install_dependencies() { (cd "$1" && npm ci --include=dev --ignore-scripts --prefer-offline); }

compile() {
    (cd "$package" && rm -rf "${sources[@]}" build dist)
    copy_sources "$package"
    unless_current dependencies install_dependencies "$package" <"$sdk/package-lock.json"
    # The guide's sample is type-checked with the tests.
    awk '/^```/ { inside = ($0 == "```ts"); next } inside' "$guide" >"$package/test/guide.mts"
    (cd "$package" && node_modules/.bin/tsc && node_modules/.bin/tsc -p test)
}

prepare() {
    mkdir -p "$package"
    (cd "$sdk" && source_files | xargs cat "$guide") | unless_current compiled compile
}

# Enters the built package, with a fresh copy of the source in $clone.
prepare_tests() {
    prepare
    export WEFT_BIN=${WEFT_BIN:-${CARGO_TARGET_DIR:-$repository/target}/debug/weft}
    [[ $WEFT_BIN != */* || $WEFT_BIN == /* ]] || export WEFT_BIN=$PWD/$WEFT_BIN
    unset WEFT_TOKEN WEFT_TOKEN_FILE WEFT_TLS_CA WEFT_TLS_CERT WEFT_TLS_KEY
    clone=$(mktemp -d)
    trap 'rm -rf "$clone"' EXIT
    copy_sources "$clone"
    cd "$package"
}

case ${1:-} in
prepare)
    prepare
    ;;
lint)
    prepare
    node "$sdk/scripts/generate.mjs" --check
    cd "$package" && node_modules/.bin/eslint --max-warnings 0 .
    node scripts/list-api.mjs . | "$repository/checks/compat/check-api.sh" typescript
    ;;
api)
    prepare
    scratch=$(mktemp -d)
    trap 'rm -rf "$scratch"' EXIT
    WEFT_SDK_BUILD=$scratch "$2/sdk/typescript/ci.sh" prepare
    node "$package/scripts/list-api.mjs" "$scratch/package"
    ;;
test)
    prepare_tests
    node --test --test-timeout=300000 --test-reporter=spec build/test/*.test.js
    node scripts/check-install.mjs "$clone"
    ;;
proof)
    prepare_tests
    node scripts/check-example.mjs "$clone"
    ;;
driver)
    exec node "$package/build/conformance/driver.js"
    ;;
bench)
    prepare
    cd "$package/bench"
    [[ -d node_modules ]] || install_dependencies . >&2
    [[ -d ../build/bench ]] || ../node_modules/.bin/tsc >&2
    NODE_PATH=$PWD/node_modules exec node ../build/bench/main.js "${@:2}"
    ;;
*)
    echo "usage: $0 prepare | lint | test | proof | api CHECKOUT | driver | bench weft|nats ADDRESS EVENTS" >&2
    exit 2
    ;;
esac
