#!/usr/bin/env bash
# Builds and checks the Java SDK. Usage: ci.sh prepare|lint|test|api CHECKOUT|driver|bench weft|nats ADDRESS EVENTS
set -euo pipefail

sdk=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$sdk/../.." && pwd)
build=$(realpath -m "${WEFT_SDK_BUILD:-$root/target/sdk/java}")
dependency_plugin=org.apache.maven.plugins:maven-dependency-plugin:3.8.1
jnats_version=2.23.0
# Short-lived JVMs use less CPU time without the optimizing compiler and parallel collection.
quick=(-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -XX:-UsePerfData)
scratch=

clean_up() {
  if [[ -n $scratch ]]; then rm -rf "$scratch"; fi
}
trap clean_up EXIT

# The private repository shares the user's cache of third-party artifacts, but not local.weft.
maven() {
  local group
  mkdir -p "$build/repository"
  for group in com commons-{beanutils,codec,collections,io,logging} io jakarta javax junit net org; do
    mkdir -p "$HOME/.m2/repository/$group"
    ln -sfn "$HOME/.m2/repository/$group" "$build/repository/$group"
  done
  MAVEN_OPTS="${quick[*]} ${MAVEN_OPTS:-}" mvn --batch-mode --quiet -Dstyle.color=never \
    -Dmaven.repo.local="$build/repository" "$@" >&2
}

# Usage: compile OUTPUT CLASS_PATH SOURCE_DIRECTORY...
compile() {
  local output=$1 class_path=$2 sources
  shift 2
  mapfile -t sources < <(find "$@" -name '*.java')
  rm -rf "$output"
  mkdir -p "$output"
  javac "${quick[@]/#/-J}" -encoding UTF-8 -proc:none -Xlint:all -Werror -d "$output" -cp "$class_path" "${sources[@]}" >&2
}

fingerprint() {
  (cd "$root" && find "$@" -type f -print0 | sort -z | xargs -0 sha256sum | sha256sum)
}

class_path() {
  echo "$build/weft-sdk.jar:$(<"$build/dependencies")"
}

# Installs the SDK as the README describes, from a copy of the sources outside the checkout.
install_sdk() {
  local inputs=(sdk/java/pom.xml sdk/java/src/main proto/proto/weft/v1) current
  current=$(fingerprint "${inputs[@]}")
  if [[ $(cat "$build/sdk.stamp" 2>/dev/null) == "$current" && -f $(cut -d: -f1 "$build/dependencies") ]]; then return; fi
  (cd "$root" && cp -r --parents "${inputs[@]}" "$scratch")
  maven -f "$scratch/sdk/java" install -Dmaven.test.skip \
    "$dependency_plugin:build-classpath" -Dmdep.outputFile="$build/dependencies"
  cp "$scratch"/sdk/java/target/weft-sdk-*.jar "$build/weft-sdk.jar"
  echo "$current" >"$build/sdk.stamp"
}

# The lock lets steps that start together build only once.
prepare() {
  mkdir -p "$build"
  scratch=$(mktemp -d)
  { flock 9; install_sdk; compile_tests; } 9>"$build/lock"
}

compile_tests() {
  local current
  current=$(fingerprint sdk/java/src sdk/java/conformance "$build/sdk.stamp")
  if [[ $(cat "$build/classes.stamp" 2>/dev/null) == "$current" ]]; then return; fi
  compile "$build/classes" "$(class_path)" "$sdk/src/test" "$sdk/conformance"
  echo "$current" >"$build/classes.stamp"
}

# `prepare` has linted the tests and the driver, and has generated weft.v1 from the current .proto files.
lint() {
  compile "$scratch/lint" "$(class_path)" "$sdk/src/main" "$sdk/api"
  list_api "$build" | "$root/compat/check-api.sh" java
}

# Prints the public API of the SDK in the build directory $1.
list_api() {
  java "${quick[@]}" -cp "$1/weft-sdk.jar:$(<"$1/dependencies")" "$sdk/api/ListApi.java" "$1/weft-sdk.jar"
}

# Usage: code_block LANGUAGE FILE
code_block() {
  sed -n "/^\`\`\`$1\$/,/^\`\`\`\$/p" "$2" | grep -v '^```'
}

# Builds the samples in a Maven project outside the checkout, and runs the README's against `weft dev`.
check_install() {
  local project=$scratch/example output
  mkdir -p "$project/src/main/java"
  code_block java "$sdk/README.md" >"$project/src/main/java/Example.java"
  code_block java "$root/docs/clients/java.md" >"$project/src/main/java/Billing.java"
  cp "$sdk/install-check/RunExample.java" "$project/src/main/java"
  code_block xml "$sdk/README.md" >"$scratch/dependency.xml"
  sed "/<dependencies>/r $scratch/dependency.xml" "$sdk/install-check/pom.xml" >"$project/pom.xml"
  maven -f "$project" compile "$dependency_plugin:build-classpath" -Dmdep.outputFile="$project/dependencies"

  output=$(cd "$project" && java "${quick[@]}" -cp "target/classes:$(<dependencies)" RunExample)
  if [[ $output != "customer-7: one espresso" ]]; then
    echo "the README's example printed: $output" >&2
    return 1
  fi
}

run_tests() {
  local classes
  export WEFT_BIN
  WEFT_BIN=$(realpath -m "${WEFT_BIN:-${CARGO_TARGET_DIR:-$root/target}/debug/weft}")
  mapfile -t classes < <(find "$sdk/src/test" -name '*Test.java' -printf 'weft.%f\n' | sed 's/\.java$//' | sort)
  java "${quick[@]}" -ea -cp "$build/classes:$(class_path)" org.junit.runner.JUnitCore "${classes[@]}"
  check_install
}

bench() {
  local jnats=$build/jnats-$jnats_version.jar
  if [[ ! -f $jnats ]]; then
    (cd "$scratch" && maven "$dependency_plugin:copy" -Dartifact="io.nats:jnats:$jnats_version" -DoutputDirectory="$build")
  fi
  compile "$scratch/bench" "$jnats:$(class_path)" "$sdk/bench"
  java -XX:+UseSerialGC -Xms512m -cp "$scratch/bench:$jnats:$(class_path)" weft.bench.Benchmark "$@"
}

case ${1:-} in
  prepare) prepare ;;
  lint) prepare; lint ;;
  test) prepare; run_tests ;;
  api)
    scratch=$(mktemp -d)
    WEFT_SDK_BUILD=$scratch "$2/sdk/java/ci.sh" prepare
    list_api "$scratch"
    ;;
  driver) exec java "${quick[@]}" -cp "$build/classes:$(class_path)" weft.conformance.Driver ;;
  bench) prepare; bench "${@:2}" ;;
  *)
    echo "usage: ci.sh prepare|lint|test|api CHECKOUT|driver|bench weft|nats ADDRESS EVENTS" >&2
    exit 2
    ;;
esac
