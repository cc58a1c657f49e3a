//! The areas of the repository, and the slow checks that cover each. `test --changed` selects from this table.
//!
//! Unit tests and the compatibility gate are not listed: they follow Cargo's dependency graph.

use std::path::Path;

/// The slow checks that cover some files.
pub(super) struct Area {
    /// Files and directories, relative to the workspace root. A file belongs to the area with the longest matching path.
    pub(super) paths: &'static [&'static str],
    /// Modules of `sim-tests/tests/sim`, separated by spaces. [`ALL`] selects all of them.
    pub(super) scenarios: &'static str,
    /// Whether a few random seeds run.
    pub(super) seeds: bool,
    /// Arguments for `weft-e2e`. [`ALL`] selects every check that needs no release build.
    pub(super) checks: &'static [&'static str],
    /// Directories in `sdk/` whose linters and tests run.
    pub(super) sdks: &'static [&'static str],
    /// Packages whose unit tests read the files.
    pub(super) readers: &'static [&'static str],
}

pub(super) const ALL: &str = "*";

const NONE: Area = Area { paths: &[], scenarios: "", seeds: false, checks: &[], sdks: &[], readers: &[] };
const ALL_SDKS: &[&str] = &["python", "typescript", "go", "java"];

// With a third of the rows, both nodes are still killed under load.
const FLIGHTS: &str = "flights --rows 120000";
const FAULTS: &str = "faults --group concurrent";
const OVERLOAD: &str = "faults --group exclusive";
const ROUND_TRIP: &str = "backup-round-trip --seeds 2";
pub(super) const KUBERNETES: &str = "faults --only kubernetes-services";

/// What `cargo xtask test` runs: a sample of the simulation, and one short check with a real client for each protocol and SDK.
pub(super) const SAMPLE: Area = Area {
    // The omitted modules take two thirds of the time.
    scenarios: "access added_partitions bystanders call_stats catch_up combinations commands compaction dead_letters deduplication drain edges event_batches \
                failing_instances feeds filters firewalls host http instances isolation kafka key_expiry key_value loops observers old_disks outputs overload \
                owned_serial prefetch probing proposals quotas registry_leader repair requests restores retention schemas services shared_producers \
                slot_watch slow sockets splits stale_reads survivors timers transfers transport truncation upgrades",
    seeds: true,
    checks: &["command-line", "kafka --only clients", "thrift", "http", "web", "grpc", "sdk --only interop,kill"],
    sdks: ALL_SDKS,
    ..NONE
};

/// A file outside all areas, such as `Cargo.lock`, selects all of `cargo xtask test`.
pub(super) const AREAS: &[Area] = &[
    // Replication and storage.
    Area {
        paths: &["node/storage"],
        scenarios: "catch_up compaction indexes old_disks repair retention proposals scenarios",
        seeds: true,
        checks: &["faults --only damaged-folder --only old-folder --only foreign-folder", "full", FLIGHTS],
        ..NONE
    },
    Area {
        paths: &["node/raft", "node/replicas", "cluster/membership", "cluster/control"],
        scenarios: "catch_up commands drain edges health isolation lagging old_disks probing proposals scenarios \
                    stale_reads successors transfers \
                    upgrades voters",
        seeds: true,
        checks: &[FAULTS, FLIGHTS],
        ..NONE
    },
    Area {
        paths: &["node/link", "node/host"],
        scenarios: "clocks edges firewalls host lagging scenarios slow transfers transport",
        seeds: true,
        checks: &[FAULTS, FLIGHTS],
        ..NONE
    },
    Area {
        paths: &["node/registry", "cluster/registry"],
        scenarios: "access commands drain edges instances registry_leader transfers upgrades voters zones",
        seeds: true,
        checks: &["command-line", ROUND_TRIP],
        ..NONE
    },
    // Events.
    Area {
        paths: &["node/shard", "cluster/events"],
        scenarios: "added_partitions combinations compaction dead_letters deduplication event_batches feeds filters groups kafka key_expiry key_value observers outputs prefetch \
                    restores retention proposals shared_producers survivors timers transfers truncation work",
        seeds: true,
        checks: &["behaviour", FLIGHTS],
        ..NONE
    },
    Area {
        paths: &["node/broker"],
        scenarios: "added_partitions compression dead_letters deduplication event_batches feeds groups observers prefetch quotas requests schemas uploads work",
        checks: &["behaviour"],
        ..NONE
    },
    Area { paths: &["node/shard/src/repair"], scenarios: "repair", seeds: true, ..NONE },
    Area { paths: &["node/files"], scenarios: "uploads", checks: &["command-line", "http"], ..NONE },
    Area {
        paths: &["proto/batch"],
        scenarios: "event_batches combinations compression",
        checks: &["behaviour"],
        ..NONE
    },
    Area { paths: &["proto/formats"], scenarios: "http", checks: &["http", "stories"], ..NONE },
    Area { paths: &["proto/schemas"], scenarios: "schemas", ..NONE },
    // Calls.
    Area {
        paths: &["node/mesh", "cluster/routing"],
        scenarios: "bystanders call_stats calls failing_instances loops overload owned_serial services slot_watch splits",
        checks: &["mesh --only failures,canary,rate-limits,routing", "grpc"],
        ..NONE
    },
    Area {
        paths: &["node/durable", "cluster/routing/src/durable"],
        scenarios: "durable_calls",
        checks: &["durable-calls --only http,thrift,restore"],
        ..NONE
    },
    Area { paths: &["node/mesh/src/protocols/http1"], scenarios: "services", checks: &["web"], ..NONE },
    Area {
        paths: &["node/mesh/src/protocols/http2"],
        scenarios: "calls services slow",
        checks: &["grpc", "web"],
        ..NONE
    },
    Area {
        paths: &["node/net", "node/listener"],
        scenarios: "calls slow sockets",
        checks: &["grpc", "web", OVERLOAD],
        ..NONE
    },
    // Frontends.
    Area { paths: &["node/frontends/grpc"], scenarios: "calls", checks: &["grpc", "json", "behaviour"], ..NONE },
    Area {
        paths: &["node/frontends/http", "proto/transcode"],
        scenarios: "http services sockets uploads",
        checks: &["http", "web", "json", "behaviour"],
        ..NONE
    },
    Area {
        paths: &["node/frontends/kafka", "node/kafka-mapping", "proto/kafka-wire", "cluster/kafka"],
        scenarios: "kafka",
        checks: &["kafka", "behaviour --only kafka/"],
        ..NONE
    },
    Area {
        paths: &[
            "node/frontends/thrift",
            "node/mesh/src/protocols/thrift",
            "proto/thrift",
            "proto/thrift-idl",
            "proto/thrift-wire",
        ],
        scenarios: "thrift",
        checks: &["thrift", "behaviour --only thrift/"],
        ..NONE
    },
    // The rest of the node.
    Area {
        paths: &["node/control", "node/api"],
        scenarios: "commands handler_results handlers instances owned_serial timers",
        checks: &["command-line", "json"],
        ..NONE
    },
    Area { paths: &["node/auth", "cluster/registry/src/access"], scenarios: "access", checks: &["access"], ..NONE },
    Area { paths: &["node/tls"], scenarios: "host", checks: &["tls", "faults --only expired-certificate"], ..NONE },
    Area {
        paths: &["node/peer"],
        scenarios: "calls feeds overload requests",
        seeds: true,
        checks: &["behaviour"],
        ..NONE
    },
    Area { paths: &["node/telemetry"], checks: &["observe", "faults --only why"], ..NONE },
    Area { paths: &["node/console"], checks: &["console", "console-faults"], ..NONE },
    Area { paths: &["kubernetes"], checks: &[KUBERNETES], ..NONE },
    Area { paths: &["node"], scenarios: "drain edges", seeds: true, checks: &["command-line", "observe"], ..NONE },
    // Code that everything uses.
    Area { paths: &["cluster/base", "proto", "proto/common", "stand-ins"], ..SAMPLE },
    // Clients.
    Area {
        paths: &["agent", "cluster/agent", "proto/tunnel", "cli/node/src/agent"],
        scenarios: "agents",
        checks: &["agents", "transparency"],
        ..NONE
    },
    Area { paths: &["cli", "kubernetes/cli", "node/declarative"], checks: &["command-line"], ..NONE },
    Area {
        paths: &["backup"],
        scenarios: "backups mirrors",
        checks: &["backup", ROUND_TRIP, "backup-s3", "mirror"],
        ..NONE
    },
    Area { paths: &["sdk/rust"], scenarios: "groups slot_watch", checks: &["sdk --language rust", FLIGHTS], ..NONE },
    Area { paths: &["sdk/python"], checks: &["sdk --language python"], sdks: &["python"], ..NONE },
    Area { paths: &["sdk/typescript"], checks: &["sdk --language typescript"], sdks: &["typescript"], ..NONE },
    Area { paths: &["sdk/go"], checks: &["sdk --language go"], sdks: &["go"], ..NONE },
    Area { paths: &["sdk/java"], checks: &["sdk --language java"], sdks: &["java"], ..NONE },
    Area { paths: &["examples"], checks: &["stories"], readers: &["weft-cli"], ..NONE },
    Area { paths: &["examples/events"], sdks: &["python"], readers: &["weft-cli"], ..NONE },
    Area { paths: &["examples/flights"], checks: &[FLIGHTS], readers: &["weft-cli"], ..NONE },
    // Tests and tools. A module in `checks/e2e/src` or `sim-tests/tests/sim` selects only itself.
    Area { paths: &["sim-tests"], scenarios: ALL, seeds: true, ..NONE },
    Area { paths: &["checks/e2e"], checks: &[ALL], ..NONE },
    Area { paths: &["checks/e2e/kafka"], checks: &["kafka"], ..NONE },
    // The SDKs' linters compare their interfaces with those of the releases.
    Area { paths: &["checks/compat"], sdks: ALL_SDKS, ..NONE },
    Area { paths: &["checks/bench", "checks/fuzz", "xtask"], ..NONE },
    // Files that are not code. A page of the manual also selects its own commands.
    Area { paths: &["docs"], readers: &["weft-cli", "weft-node"], ..NONE },
    Area { paths: &["docs/reference"], readers: &["weft-api", "weft-cli", "weft-node", "weft-transcode"], ..NONE },
    Area { paths: &["docs/deploy/kubernetes.md"], checks: &["chart"], readers: &["weft-cli", "weft-node"], ..NONE },
    Area { paths: &["README.md", "docs/clients/python.md"], sdks: &["python"], readers: &["weft-cli"], ..NONE },
    Area { paths: &["docs/clients/typescript.md"], sdks: &["typescript"], readers: &["weft-cli"], ..NONE },
    Area { paths: &["docs/clients/go.md"], sdks: &["go"], readers: &["weft-cli"], ..NONE },
    Area { paths: &["docs/clients/java.md"], sdks: &["java"], readers: &["weft-cli"], ..NONE },
    Area { paths: &["deploy"], checks: &["chart", "observe"], readers: &["weft-cli", "weft-node"], ..NONE },
    // The stages "rules" and "workflows" check these, and always run.
    Area {
        paths: &[
            ".gitattributes",
            ".github",
            "CHANGELOG.md",
            "CONTRIBUTING.md",
            "LICENSE",
            "SECURITY.md",
            "deny.toml",
            "sdk/README.md",
        ],
        ..NONE
    },
];

/// Returns the area of a file, and the path by which it matches.
pub(super) fn area_of(file: &str) -> Option<(&'static Area, &'static str)> {
    let paths = AREAS.iter().flat_map(|area| area.paths.iter().map(move |path| (area, *path)));
    paths.filter(|(_, path)| Path::new(file).starts_with(path)).max_by_key(|(_, path)| path.len())
}
