#!/usr/bin/env bash
# Installs and runs the Kafka clients of `cargo xtask e2e kafka`. README.md describes the commands.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$here/../../.." && pwd)
build=$(realpath -m "${WEFT_KAFKA_BUILD:-$root/target/e2e-kafka}")
kafkajs=kafkajs@2.2.4
# Short-lived JVMs use less CPU time without the optimizing compiler and parallel collection.
quick=(-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -XX:-UsePerfData)
# Kafka's codecs and RocksDB load native libraries, about which the JVM otherwise warns.
jvm=(java "${quick[@]}" --enable-native-access=ALL-UNNAMED)
warnings=-Dorg.slf4j.simpleLogger.defaultLogLevel=warn
# The flags of the Go SDK, so that the standard library is compiled once for both.
export CGO_ENABLED=0 GOWORK=off GOFLAGS='-buildvcs=false -tags=grpcnotrace -gcflags=all=-dwarf=false'
# franz-go compiles faster without inlining.
GOFLAGS+=" '-gcflags=github.com/...=-dwarf=false -l'"

# Usage: once NAME FILE... Runs install_NAME, unless it has succeeded with the same script and files.
once() {
    local current
    current=$(cat "$here/ci.sh" "${@:2}" | sha256sum)
    if [[ $(cat "$build/$1.stamp" 2>/dev/null) == "$current" ]]; then return; fi
    rm -rf "${build:?}/$1" "$build/$1.stamp"
    mkdir -p "$build/$1"
    "install_$1" >&2
    echo "$current" >"$build/$1.stamp"
}

# Usage: copy_jars PROJECT DIRECTORY
copy_jars() {
    MAVEN_OPTS="${quick[*]} ${MAVEN_OPTS:-}" mvn --batch-mode --quiet -Dstyle.color=never -f "$1" \
        org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies -DoutputDirectory="$2"
}

install_jars() {
    copy_jars "$here" "$build/jars"
}

install_connect() {
    copy_jars "$here/connect" "$build/connect"
}

install_broker() {
    copy_jars "$root/checks/bench/kafka" "$build/broker"
}

# Usage: install_java_application NAME
install_java_application() {
    copy_jars "$here/$1" "$build/$1"
    javac "${quick[@]/#/-J}" -proc:none -Xlint:all,-path,-classfile -Werror \
        -d "$build/$1" -cp "$build/$1/*" "$here/$1"/*.java
}

install_streams() {
    install_java_application streams
}

install_spring() {
    install_java_application spring
}

install_sarama() {
    GOGC=400 go -C "$here/sarama" build -ldflags=-s -o "$build/sarama/client" .
}

install_classes() {
    javac "${quick[@]/#/-J}" -proc:none -Xlint:all,-path,-classfile -Werror \
        -d "$build/classes" -cp "$build/jars/*" "$here"/java/*.java
}

install_python() {
    python3 -m pip install --quiet --disable-pip-version-check --root-user-action ignore \
        --target "$build/python" -r "$here/python/requirements.txt"
}

install_node() {
    npm install --silent --no-audit --no-fund --prefix "$build/node" "$kafkajs"
}

install_go() {
    GOGC=400 go -C "$here/go" build -ldflags=-s -o "$build/go/client" .
}

# Unless kcat is installed, Debian's packages are unpacked, which needs no root and changes nothing else.
install_kcat() {
    if command -v kcat >/dev/null; then return; fi
    local download=(apt-get -qq download kcat librdkafka1 libyajl2 libsasl2-2) package
    (cd "$build/kcat" && { "${download[@]}" || { apt-get -qq update && "${download[@]}"; }; })
    for package in "$build"/kcat/*.deb; do dpkg --extract "$package" "$build/kcat"; done
}

prepare() {
    once python "$here/python/requirements.txt"
    once node
    once kcat
    once jars "$here/pom.xml"
    once classes "$here/pom.xml" "$here"/java/*.java
    once go "$here"/go/*
}

# `prepare` lints the Java files. The stage `scripts` lints Python and JavaScript.
lint() {
    local unformatted
    unformatted=$(gofmt -l "$here/go" "$here/sarama")
    if [[ -n $unformatted ]]; then
        echo "run gofmt -w on: $unformatted" >&2
        exit 1
    fi
    GOGC=400 go -C "$here/go" vet .
}

prepare_broker() {
    mkdir -p "$build"
    { flock 9; once broker "$root/checks/bench/kafka/pom.xml"; } 9>"$build/lock"
}

# Usage: broker DIRECTORY PORT [SETTING=VALUE...]. Runs Apache Kafka on PORT, with its controller on the next port.
broker() {
    local directory=$1 port=$2 jars=$build/broker
    prepare_broker
    mkdir -p "$directory"
    cat >"$directory/server.properties" <<PROPERTIES
process.roles=broker,controller
node.id=1
listeners=PLAINTEXT://127.0.0.1:$port,CONTROLLER://127.0.0.1:$((port + 1))
controller.listener.names=CONTROLLER
controller.quorum.voters=1@127.0.0.1:$((port + 1))
log.dirs=$directory/data
offsets.topic.num.partitions=1
offsets.topic.replication.factor=1
transaction.state.log.num.partitions=1
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
share.coordinator.state.topic.replication.factor=1
share.coordinator.state.topic.min.isr=1
log.cleaner.dedupe.buffer.size=8388608
PROPERTIES
    printf '%s\n' "${@:3}" >>"$directory/server.properties"
    "${jvm[@]}" -cp "$jars/*" kafka.tools.StorageTool format --ignore-formatted \
        --cluster-id d2VmdC1lMmUta2Fma2EtMQ --config "$directory/server.properties"
    exec "${jvm[@]}" -Xmx512m -cp "$jars/*" kafka.Kafka "$directory/server.properties"
}

case ${1:-} in
prepare)
    mkdir -p "$build"
    { flock 9; prepare; } 9>"$build/lock"
    ;;
lint) lint ;;
java) exec "${jvm[@]}" "$warnings" -cp "$build/classes:$build/jars/*" "${@:2}" ;;
connect)
    once connect "$here/connect/pom.xml"
    exec "${jvm[@]}" "$warnings" -cp "$build/connect/*" org.apache.kafka.connect.cli.ConnectStandalone "${@:2}"
    ;;
mirror-maker)
    once connect "$here/connect/pom.xml"
    exec "${jvm[@]}" -Xmx512m "$warnings" -cp "$build/connect/*" org.apache.kafka.connect.mirror.MirrorMaker "${@:2}"
    ;;
python) PYTHONPATH=$build/python PYTHONDONTWRITEBYTECODE=1 exec python3 "${@:2}" ;;
node) NODE_PATH=$build/node/node_modules exec node "${@:2}" ;;
kcat)
    libraries=("$build"/kcat/usr/lib/*-linux-gnu)
    PATH=$PATH:$build/kcat/usr/bin LD_LIBRARY_PATH=${libraries[0]} exec kcat "${@:2}"
    ;;
franz-go) exec "$build/go/client" "${@:2}" ;;
go) exec go -C "$here/go" "${@:2}" ;;
prepare-application)
    mkdir -p "$build"
    { flock 9; once "$2" "$here/$2"/*; } 9>"$build/lock"
    ;;
streams) exec "${jvm[@]}" -Xmx256m "$warnings" -cp "$build/streams:$build/streams/*" WordCount "${@:2}" ;;
spring) exec "${jvm[@]}" -Xmx256m "$warnings" -cp "$build/spring:$build/spring/*" "${@:2}" OrderService ;;
spring-transactions) exec "${jvm[@]}" -Xmx256m "$warnings" -cp "$build/spring:$build/spring/*" "${@:2}" TransferService ;;
sarama) exec "$build/sarama/client" "${@:2}" ;;
prepare-broker) prepare_broker ;;
differential) exec python3 -B "$here/differential/compare_brokers.py" "$build/broker" "${@:2}" ;;
broker) broker "${@:2}" ;;
*)
    echo "usage: ci.sh prepare | prepare-broker | lint | java|connect|mirror-maker|python|node|kcat|franz-go|go|differential ARGUMENT... | broker DIRECTORY PORT" >&2
    echo "       ci.sh prepare-application streams|spring|sarama | streams|spring|spring-transactions|sarama ARGUMENT..." >&2
    exit 2
    ;;
esac
