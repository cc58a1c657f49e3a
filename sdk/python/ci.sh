#!/usr/bin/env bash
# Builds and checks the Python SDK. `generate` updates the generated code after a change of the .proto files.
set -euo pipefail

sdk=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$sdk/../.." && pwd)
build=$(realpath -m "${WEFT_SDK_BUILD:-$root/target/sdk/python}")
python=$build/venv/bin/python
uv=$build/uv/bin/uv
export PYTHONPYCACHEPREFIX=$build/pycache
unset PYTHONDONTWRITEBYTECODE

# The generated code rejects a grpcio or protobuf older than its generator, so raise the minimums in pyproject.toml with these.
generator=(grpcio-tools==1.86.1 mypy-protobuf==5.1.0 protobuf==7.37.1)

prepare() {
    local inputs
    inputs="$sdk $(cat "$sdk/requirements-dev.txt")"
    [[ -x $python && -f $build/prepared && $(<"$build/prepared") == "$inputs" ]] && return
    [[ -x $uv ]] || python3 -m pip install --quiet --no-compile --upgrade --target "$build/uv" uv==0.14.1
    "$uv" venv --quiet --clear --python python3 "$build/venv"
    "$uv" pip install --quiet --python "$python" --requirement "$sdk/requirements-dev.txt" --editable "$sdk"
    echo "$inputs" >"$build/prepared"
}

# Writes the generated code below the directory $1.
generate() {
    local tools=$build/generator
    "$uv" venv --quiet --allow-existing --python python3 "$tools"
    "$uv" pip install --quiet --python "$tools/bin/python" "${generator[@]}"
    (
        cd "$root/proto/proto"
        PATH=$tools/bin:$PATH python -m grpc_tools.protoc -I . --python_out="$1" --grpc_python_out="$1" \
            --mypy_out="quiet:$1" --mypy_grpc_out="quiet:$1" weft/v1/*.proto weft/demo/v1/*.proto
    )
    touch "$1"/weft/{v1,demo,demo/v1}/__init__.py
}

lint() {
    cd "$sdk"
    "$python" -m ruff check --no-cache --config pyproject.toml . "$root/examples/events"
    "$python" -m ruff format --no-cache --check --quiet src tests proof conformance bench scripts examples

    rm -rf "$build/lint" && mkdir -p "$build/lint"
    extract_samples "$root/docs/clients/python.md" "$build/lint/guide"
    extract_samples README.md "$build/lint/readme"
    "$python" -m mypy --cache-dir "$build/mypy" src conformance bench scripts \
        "$root"/examples/events/*.py "$build"/lint/*.py
    "$python" scripts/list_api.py | "$root/checks/compat/check-api.sh" python

    generate "$build/lint"
    for package in v1 demo; do
        diff -rq -x __pycache__ "$build/lint/weft/$package" "src/weft/$package" ||
            { echo "the generated code is out of date: run sdk/python/ci.sh generate" >&2 && exit 1; }
    done
}

# Writes the Python blocks of the Markdown file $1 to ${2}1.py, ${2}2.py and so on.
extract_samples() {
    awk -v prefix="$2" '/^```/ { file = /^```python/ ? prefix (++count) ".py" : ""; next } file { print > file }' "$1"
}

# Runs the SDK, installed from a wheel, in real application servers.
proof() {
    local servers=$build/servers
    "$uv" venv --quiet --allow-existing --python python3 "$servers"
    "$uv" build --quiet --wheel --python "$python" --clear --out-dir "$build/dist" "$sdk"
    "$uv" pip install --quiet --python "$servers/bin/python" --reinstall-package weft-mesh-sdk \
        --requirement "$sdk/requirements-dev.txt" --requirement "$sdk/proof/requirements.txt" "$build"/dist/*.whl
    cd "$sdk"
    "$servers/bin/python" -m mypy --cache-dir "$build/mypy-servers" examples/fastapi/app.py
    "$servers/bin/python" -m pytest --quiet -p no:cacheprovider proof "$@"
}

find_binary() {
    export WEFT_BIN=${WEFT_BIN:-${CARGO_TARGET_DIR:-$root/target}/debug/weft}
    [[ $WEFT_BIN != */* ]] || WEFT_BIN=$(realpath "$WEFT_BIN")
}

# Installs the SDK in the three documented ways outside the checkout, and runs the README's example with each.
test_installs() {
    outside=$(mktemp -d)
    trap 'rm -rf "$outside"' EXIT
    cd "$outside"
    extract_samples "$sdk/README.md" example

    # The wheel runs with the oldest dependencies that it allows.
    "$uv" build --quiet --wheel --python "$python" --out-dir dist "$sdk"
    "$uv" pip install --quiet --python "$python" --target wheel --resolution lowest-direct \
        --requirement "$sdk/pyproject.toml" dist/*.whl
    "$uv" pip install --quiet --python "$python" --target source "$sdk"

    mkdir -p clone/sdk && cp -r "$sdk" clone/sdk/python
    git -C clone init --quiet
    git -C clone add sdk
    git -C clone -c user.name=ci -c user.email=ci@example.com -c commit.gpgsign=false commit --quiet --message sdk
    "$uv" pip install --quiet --python "$python" --target git "git+file://$outside/clone#subdirectory=sdk/python"

    "$python" "$sdk/tests/run_installed.py" example1.py wheel source git
}

case ${1:-} in
prepare) prepare ;;
generate) prepare && rm -rf "$sdk"/src/weft/{v1,demo} && generate "$sdk/src" ;;
lint)
    prepare
    lint
    ;;
test)
    prepare
    find_binary
    (cd "$sdk" && "$python" -m pytest --quiet -p no:cacheprovider)
    test_installs
    ;;
proof)
    prepare
    find_binary
    unset WEFT_TOKEN WEFT_TOKEN_FILE WEFT_TLS_CA WEFT_TLS_CERT WEFT_TLS_KEY
    proof "${@:2}"
    ;;
api)
    scratch=$(mktemp -d)
    trap 'rm -rf "$scratch"' EXIT
    WEFT_SDK_BUILD=$scratch "$2/sdk/python/ci.sh" prepare >&2
    "$scratch/venv/bin/python" "$sdk/scripts/list_api.py"
    ;;
driver) exec "$python" "$sdk/conformance/driver.py" ;;
bench)
    prepare >&2
    exec "$python" "$sdk/bench/throughput.py" "${@:2}"
    ;;
*)
    echo "usage: ci.sh prepare | generate | lint | test | proof | api CHECKOUT | driver | bench weft|nats ADDRESS EVENTS" >&2
    exit 2
    ;;
esac
