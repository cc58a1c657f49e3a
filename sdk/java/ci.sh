#!/usr/bin/env bash
# Builds and checks the Java SDK. Usage: ci.sh prepare|lint|test|proof|api CHECKOUT|driver|bench weft|nats ADDRESS EVENTS
set -euo pipefail

sdk=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$sdk/../.." && pwd)
build=$(realpath -m "${WEFT_SDK_BUILD:-$root/target/sdk/java}")
WEFT_BIN=$(realpath -m "${WEFT_BIN:-${CARGO_TARGET_DIR:-$root/target}/debug/weft}")
export WEFT_BIN
dependency_plugin=org.apache.maven.plugins:maven-dependency-plugin:3.11.0
shade_plugin=org.apache.maven.plugins:maven-shade-plugin:3.6.2
install_plugin=org.apache.maven.plugins:maven-install-plugin:3.2.0
newest_opentelemetry=1.69.1
# This release lacks the base classes of code that was generated for protobuf 3.
unsupported_protobuf=4.26.1
jnats_version=2.27.0
# Short-lived JVMs use less CPU time without the optimizing compiler and parallel collection.
quick=(-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -XX:-UsePerfData)
# gRPC's transport loads native libraries, about which the JVM otherwise warns.
native_access=--enable-native-access=ALL-UNNAMED
jvm=(java "${quick[@]}" "$native_access")
scratch=

clean_up() {
  if [[ -n $scratch ]]; then rm -rf "$scratch"; fi
}
trap clean_up EXIT

# The private repository shares the user's cache of third-party artifacts, but not local.weft.
maven() {
  local group repository=${repository:-$build/repository}
  mkdir -p "$repository"
  for group in com commons-{beanutils,codec,collections,io,logging} io jakarta javax junit net org; do
    mkdir -p "$HOME/.m2/repository/$group"
    ln -sfn "$HOME/.m2/repository/$group" "$repository/$group"
  done
  MAVEN_OPTS="${quick[*]} ${MAVEN_OPTS:-}" mvn --batch-mode --quiet -Dstyle.color=never \
    -Dmaven.repo.local="$repository" "$@" >&2
}

# Usage: compile OUTPUT CLASS_PATH SOURCE_DIRECTORY...
compile() {
  local output=$1 class_path=$2 sources
  shift 2
  mapfile -t sources < <(find "$@" -name '*.java')
  rm -rf "$output"
  mkdir -p "$output"
  javac "${quick[@]/#/-J}" -proc:none -Xlint:all -Werror -d "$output" -cp "$class_path" "${sources[@]}" >&2
}

fingerprint() {
  (cd "$root" && find "$@" -type f -print0 | sort -z | xargs -0 sha256sum | sha256sum)
}

class_path() {
  echo "$build/weft-sdk.jar:$(<"$build/dependencies")"
}

# Usage: list_dependencies OUTPUT MAVEN_OPTION...
list_dependencies() {
  maven -f "$sdk" "$dependency_plugin:build-classpath" -Dmdep.outputFile="$1" "${@:2}"
}

# Installs the SDK as the README describes, from a copy of the sources outside the checkout.
install_sdk() {
  local inputs=(sdk/java/pom.xml sdk/java/src/main proto/proto/weft/v1) current
  current=$(fingerprint "${inputs[@]}")
  if [[ $(cat "$build/sdk.stamp" 2>/dev/null) == "$current" && -f $(cut -d: -f1 "$build/dependencies") ]]; then return; fi
  (cd "$root" && cp -r --parents "${inputs[@]}" "$scratch")
  maven -f "$scratch/sdk/java" install -Dmaven.test.skip
  list_dependencies "$build/dependencies" -P '!oldest-protobuf'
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
  current=$(fingerprint sdk/java/src sdk/java/conformance sdk/java/install-check "$build/sdk.stamp")
  if [[ $(cat "$build/classes.stamp" 2>/dev/null) == "$current" ]]; then return; fi
  compile "$build/classes" "$(class_path)" "$sdk/src/test" "$sdk/conformance" "$sdk/install-check"
  echo "$current" >"$build/classes.stamp"
}

# `prepare` has linted the tests and the driver, and has generated weft.v1 from the current .proto files.
lint() {
  compile "$scratch/lint" "$(class_path)" "$sdk/src/main" "$sdk/api"
  list_api "$build" | "$root/checks/compat/check-api.sh" java
}

# Prints the public API of the SDK in the build directory $1.
list_api() {
  "${jvm[@]}" -cp "$1/weft-sdk.jar:$(<"$1/dependencies")" "$sdk/api/ListApi.java" "$1/weft-sdk.jar"
}

# Usage: code_block LANGUAGE FILE
code_block() {
  sed -n "/^\`\`\`$1\$/,/^\`\`\`\$/p" "$2" | grep -v '^```'
}

# Usage: create_project DIRECTORY [FIRST_DEPENDENCY]. Creates a Maven project with the samples, outside the checkout.
create_project() {
  mkdir -p "$1/src/main/java"
  code_block java "$sdk/README.md" >"$1/src/main/java/Example.java"
  code_block java "$root/docs/clients/java.md" >"$1/src/main/java/Billing.java"
  { echo "${2:-}"; code_block xml "$sdk/README.md"; } >"$scratch/dependency.xml"
  sed "/<dependencies>/r $scratch/dependency.xml" "$sdk/install-check/pom.xml" >"$1/pom.xml"
}

# Usage: run_with_cluster RUNNER JAVA_ARGUMENT...
run_with_cluster() {
  "${jvm[@]}" -cp "$build/classes:$(class_path)" "$1" "${jvm[@]}" "${@:2}"
}

# Runs the README's example with the class path $1.
run_example() {
  local output
  output=$(run_with_cluster RunExample -cp "$1" Example)
  if [[ $output != "customer-7: one espresso" ]]; then
    echo "the README's example printed: $output" >&2
    return 1
  fi
}

check_install() {
  local project=$scratch/example
  create_project "$project"
  maven -f "$project" compile "$dependency_plugin:build-classpath" -Dmdep.outputFile="$project/dependencies"
  # Programs whose own generated code is recent rely on the protobuf version that the SDK brings along.
  grep -qF "$(grep -o 'protobuf-java-[0-9.]*jar' "$build/dependencies")" "$project/dependencies"
  run_example "$project/target/classes:$(<"$project/dependencies")"
}

# Runs the unit tests with the dependencies in the file $1.
run_tests() {
  "${jvm[@]}" -ea -cp "$build/classes:$sdk/src/test/resources:$build/weft-sdk.jar:$(<"$1")" \
    org.junit.platform.console.ConsoleLauncher execute --scan-class-path "$build/classes" --fail-if-no-tests \
    --disable-banner --disable-ansi-colors --details=summary
}

# `test` has the newest protobuf and the oldest OpenTelemetry. This has the opposite, and then an unsupported protobuf.
check_versions() {
  local output
  list_dependencies "$scratch/oldest" -Dopentelemetry.version=$newest_opentelemetry
  run_tests "$scratch/oldest"

  list_dependencies "$scratch/unsupported" -Dprotobuf.version=$unsupported_protobuf
  code_block java "$sdk/README.md" >"$scratch/Example.java"
  compile "$scratch/unsupported-classes" "$(class_path)" "$scratch/Example.java"
  output=$(run_with_cluster RunExample -cp "$scratch/unsupported-classes:$build/weft-sdk.jar:$(<"$scratch/unsupported")" Example 2>&1 || true)
  if [[ $output != *"missing or incompatible"*"protobuf-java-$unsupported_protobuf.jar"* ]]; then
    echo "with protobuf $unsupported_protobuf, the example printed: $output" >&2
    return 1
  fi
}

# Installs the built jar into an empty repository. The project lists grpc-protobuf first, which selects protobuf 3, and
# is shaded without merging service files.
check_shaded_jar() {
  local project=$scratch/shaded repository=$scratch/repository grpc
  grpc=$(sed -n 's|.*<grpc.version>\(.*\)</grpc.version>|\1|p' "$sdk/pom.xml")
  (cd "$scratch" && maven "$install_plugin:install-file" -Dfile="$build/weft-sdk.jar")
  create_project "$project" \
    "<dependency><groupId>io.grpc</groupId><artifactId>grpc-protobuf</artifactId><version>$grpc</version></dependency>"
  maven -f "$project" package "$shade_plugin:shade"
  run_example "$project/target/example-1.jar"
}

check_spring_boot() {
  cp -r "$sdk/examples/spring-boot" "$scratch"
  maven -f "$scratch/spring-boot" package
  run_with_cluster RunSpringBoot -jar "$scratch/spring-boot/target/orders-1.jar"
}

bench() {
  local jnats=$build/jnats-$jnats_version.jar
  if [[ ! -f $jnats ]]; then
    (cd "$scratch" && maven "$dependency_plugin:copy" -Dartifact="io.nats:jnats:$jnats_version" -DoutputDirectory="$build")
  fi
  compile "$scratch/bench" "$jnats:$(class_path)" "$sdk/bench"
  java -XX:+UseSerialGC -Xms512m "$native_access" -cp "$scratch/bench:$jnats:$(class_path)" weft.bench.Benchmark "$@"
}

case ${1:-} in
  prepare) prepare ;;
  lint) prepare; lint ;;
  test) prepare; run_tests "$build/dependencies"; check_install ;;
  proof) prepare; check_versions; check_shaded_jar; check_spring_boot ;;
  api)
    scratch=$(mktemp -d)
    WEFT_SDK_BUILD=$scratch "$2/sdk/java/ci.sh" prepare
    list_api "$scratch"
    ;;
  driver) exec "${jvm[@]}" -cp "$build/classes:$(class_path)" weft.conformance.Driver ;;
  bench) prepare; bench "${@:2}" ;;
  *)
    echo "usage: ci.sh prepare|lint|test|proof|api CHECKOUT|driver|bench weft|nats ADDRESS EVENTS" >&2
    exit 2
    ;;
esac
