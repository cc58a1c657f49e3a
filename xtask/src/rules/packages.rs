//! Rules for packages: allowed dependencies, licences and duplicate versions.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use anyhow::{Context, Result};
use serde_json::Value;

use super::output;
use crate::commands::root;

const COMMON: &str = "weft-common";
const BASE: &str = "weft-cluster-base";
const MEMBERSHIP: &str = "weft-cluster-membership";
const REGISTRY: &str = "weft-cluster-registry";
const ROUTING: &str = "weft-cluster-routing";

/// The workspace crates that a low-level crate may depend on.
const LOW_LEVEL: &[(&str, &[&str])] = &[
    ("proto/common", &[]),
    ("proto/batch", &["weft-proto"]),
    ("proto/formats", &["weft-batch", COMMON, "weft-proto"]),
    ("proto/kafka-wire", &[]),
    ("proto/schemas", &[COMMON, "weft-thrift-wire", "weft-transcode"]),
    ("proto/thrift-idl", &[]),
    ("proto/thrift-wire", &[]),
    ("proto/thrift", &["weft-proto", "weft-thrift-wire"]),
    ("proto/transcode", &[]),
    ("proto/tunnel", &[COMMON, "weft-proto"]),
    ("cluster/base", &["weft-batch", COMMON, "weft-proto"]),
    ("cluster/membership", &[BASE, COMMON, "weft-proto"]),
    ("cluster/registry", &["weft-batch", BASE, COMMON, "weft-proto"]),
    ("cluster/kafka", &[BASE, REGISTRY, COMMON, "weft-kafka-wire", "weft-proto"]),
    ("cluster/events", &["weft-batch", BASE, "weft-cluster-kafka", REGISTRY, COMMON, "weft-proto"]),
    ("cluster/routing", &["weft-batch", BASE, REGISTRY, COMMON, "weft-proto"]),
    ("cluster/agent", &[BASE, REGISTRY, ROUTING, COMMON, "weft-proto"]),
    ("cluster/control", &[BASE, MEMBERSHIP, REGISTRY, ROUTING, COMMON, "weft-proto"]),
    ("node/host", &[BASE, COMMON, "weft-proto"]),
    ("node/storage", &["weft-batch", BASE, MEMBERSHIP, COMMON, "weft-host", "weft-proto"]),
    ("node/tls", &[BASE, COMMON, "weft-host"]),
    ("node/link", &[BASE, MEMBERSHIP, COMMON, "weft-host", "weft-proto", "weft-tls"]),
    ("node/raft", &[BASE, MEMBERSHIP, "weft-host", "weft-link", "weft-proto", "weft-storage"]),
    (
        "node/console",
        &["weft-batch", BASE, "weft-cluster-control", "weft-cluster-events", REGISTRY, ROUTING, COMMON, "weft-proto"],
    ),
    ("sdk/rust", &["weft-batch", COMMON, "weft-proto"]),
    ("agent", &["weft-cluster-agent", COMMON, "weft-host", "weft-proto", "weft-sdk", "weft-tls", "weft-tunnel"]),
    ("kubernetes/base", &[COMMON]),
    // `weft inject` and the chart's commands do not link the node.
    (
        "kubernetes/cli",
        &[
            "weft-agent",
            "weft-auth",
            "weft-cli-base",
            "weft-cli-client",
            COMMON,
            "weft-host",
            "weft-kubernetes-base",
            "weft-net",
            "weft-sdk",
            "weft-telemetry",
            "weft-tls",
        ],
    ),
    ("backup", &["weft-batch", COMMON, "weft-proto", "weft-sdk"]),
];

/// The crates that every other node crate may depend on, besides those in `proto/` and `cluster/`.
const FOUNDATION: &[&str] =
    &["node/host", "node/link", "node/raft", "node/storage", "node/tls", "node/api", "node/net", "node/telemetry"];

/// What a frontend may depend on. This applies to every crate in `node/frontends/`, so frontends cannot depend on each other.
const BELOW_FRONTENDS: &[&str] = &[
    "weft-auth",
    "weft-broker",
    "weft-control",
    "weft-durable",
    "weft-files",
    "weft-kafka-mapping",
    "weft-listener",
    "weft-mesh",
];

/// The other node crates that each one may depend on. The mesh and the broker are independent.
const NODE_LAYERS: &[(&str, &[&str])] = &[
    ("node/listener", &["weft-auth"]),
    ("node/mesh", &["weft-auth"]),
    ("node/replicas", &["weft-registry", "weft-shard"]),
    // Only the broker's test fixture uses `weft-replicas`.
    ("node/broker", &["weft-auth", "weft-registry", "weft-replicas", "weft-shard"]),
    ("node/files", &["weft-broker"]),
    ("node/durable", &["weft-auth", "weft-broker", "weft-mesh", "weft-registry"]),
    ("node/peer", &["weft-broker", "weft-control", "weft-mesh", "weft-replicas", "weft-shard"]),
    ("node/control", &["weft-auth", "weft-broker", "weft-mesh", "weft-registry", "weft-replicas", "weft-shard"]),
    ("kubernetes/node", &["weft-control", "weft-declarative", "weft-kubernetes-base", "weft-mesh", "weft-registry"]),
];

/// The platform that releases are built for.
const PLATFORM: &str = "x86_64-unknown-linux-gnu";

/// The directories of the workspace's crates.
pub(super) fn workspace_members() -> Result<Vec<String>> {
    let manifest: toml::Table = fs::read_to_string(root().join("Cargo.toml"))?.parse().context("parse Cargo.toml")?;
    let members = strings(manifest.get("workspace").and_then(|workspace| workspace.get("members")));
    Ok(members.into_iter().map(str::to_owned).collect())
}

/// The workspace crates that the crate in `directory` may depend on, or `None` if it may depend on any.
fn allowed_dependencies(directory: &str, crates: &[String]) -> Option<Vec<String>> {
    let find = |table: &[(&str, &'static [&'static str])]| {
        table.iter().find(|(name, _)| *name == directory).map(|(_, allowed)| *allowed)
    };
    let owned = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
    if let Some(allowed) = find(LOW_LEVEL) {
        return Some(owned(allowed));
    }
    let layers = match directory {
        _ if directory.starts_with("node/frontends/") => BELOW_FRONTENDS,
        // A node crate that is not listed gets only the foundation.
        _ if directory.starts_with("node/") || directory.starts_with("kubernetes/") => {
            find(NODE_LAYERS).unwrap_or_default()
        }
        _ => return None,
    };
    let foundation = crates
        .iter()
        .filter(|it| ["proto", "cluster"].iter().any(|top| it.starts_with(top)) || FOUNDATION.contains(&it.as_str()));
    let foundation = foundation
        .map(|it| format!("weft-{}", it.trim_start_matches("proto/").trim_start_matches("node/").replace('/', "-")));
    Some(foundation.chain(owned(layers)).collect())
}

pub(super) fn check(crates: &[String], violations: &mut Vec<String>) -> Result<()> {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
    let tree = output(&cargo, &["tree", "-p", "weft-cluster-*", "-e", "normal", "--prefix", "none"])?;
    state_machines_avoid_tokio(&tree, violations);
    for directory in crates {
        let manifest = fs::read_to_string(root().join(directory).join("Cargo.toml"));
        let manifest = manifest.with_context(|| format!("read {directory}/Cargo.toml"))?;
        dependencies_are_allowed(directory, &manifest, crates, violations)?;
    }
    let metadata = output(
        &cargo,
        &["metadata", "--format-version", "1", "--locked", "--all-features", "--filter-platform", PLATFORM],
    )?;
    let metadata: Value = serde_json::from_str(&metadata).context("cargo metadata prints JSON")?;
    let packages = packages(&metadata)?;
    let deny = fs::read_to_string(root().join("deny.toml")).context("read deny.toml")?;
    let deny: toml::Table = deny.parse().context("deny.toml is TOML")?;
    licences_are_allowed(&packages, &deny, violations);
    duplicates_have_reasons(&packages, &deny, violations);
    Ok(())
}

pub(super) fn state_machines_avoid_tokio(tree: &str, violations: &mut Vec<String>) {
    if let Some(line) = tree.lines().find(|line| line.starts_with("tokio")) {
        violations.push(format!("a crate in cluster/ depends on {line}"));
    }
}

/// Cargo rejects cycles and undeclared dependencies. This checks the ones that a crate declares.
pub(super) fn dependencies_are_allowed(
    directory: &str,
    manifest: &str,
    crates: &[String],
    violations: &mut Vec<String>,
) -> Result<()> {
    let manifest: toml::Table = manifest.parse().with_context(|| format!("parse {directory}/Cargo.toml"))?;
    let allowed = allowed_dependencies(directory, crates);
    let is_forbidden = |name: &String| match name {
        _ if name.starts_with("openraft") => directory != "node/raft",
        _ => name.starts_with("weft-") && allowed.as_ref().is_some_and(|allowed| !allowed.contains(name)),
    };
    let dependencies = manifest.get("dependencies").and_then(toml::Value::as_table);
    for name in dependencies.into_iter().flat_map(toml::Table::keys).filter(|name| is_forbidden(name)) {
        violations.push(format!("{directory}/Cargo.toml: must not depend on {name}"));
    }
    Ok(())
}

/// A package in the dependency graph for [`PLATFORM`].
pub(super) struct Package {
    pub(super) name: String,
    pub(super) version: String,
    pub(super) licence: String,
}

fn packages(metadata: &Value) -> Result<Vec<Package>> {
    let nodes = metadata["resolve"]["nodes"].as_array().context("a graph of packages")?;
    let resolved: BTreeSet<&str> = nodes.iter().filter_map(|node| node["id"].as_str()).collect();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let packages = metadata["packages"].as_array().context("a list of packages")?.iter();
    let packages = packages.filter(|package| package["id"].as_str().is_some_and(|id| resolved.contains(id)));
    Ok(packages
        .map(|it| Package { name: text(&it["name"]), version: text(&it["version"]), licence: text(&it["license"]) })
        .collect())
}

fn strings(value: Option<&toml::Value>) -> Vec<&str> {
    value.and_then(toml::Value::as_array).into_iter().flatten().filter_map(toml::Value::as_str).collect()
}

/// Every package has a licence that deny.toml allows.
pub(super) fn licences_are_allowed(packages: &[Package], deny: &toml::Table, violations: &mut Vec<String>) {
    let allowed = strings(deny.get("licenses").and_then(|section| section.get("allow")));
    for Package { name, licence, .. } in packages {
        if !is_allowed(licence, &allowed) {
            violations.push(format!("{name} has the licence {licence:?}, which deny.toml does not allow"));
        }
    }
}

/// Whether each AND operand of an SPDX expression has an allowed alternative.
pub(super) fn is_allowed(licence: &str, allowed: &[&str]) -> bool {
    let plain = licence.replace(['(', ')'], "").replace('/', " OR ").replace(" WITH LLVM-exception", "");
    let good = |name: &str| allowed.contains(&name.trim().trim_end_matches('+'));
    !licence.is_empty() && plain.split(" AND ").all(|part| part.split(" OR ").any(good))
}

/// `deny.toml` gives a reason for every version of a package but one, and lists no package that is not duplicated.
pub(super) fn duplicates_have_reasons(packages: &[Package], deny: &toml::Table, violations: &mut Vec<String>) {
    let skipped = deny.get("bans").and_then(|bans| bans.get("skip")).and_then(toml::Value::as_array);
    let field =
        |entry: &toml::Value, name: &str| entry.get(name).and_then(toml::Value::as_str).unwrap_or_default().to_owned();
    let mut reasons: BTreeMap<String, String> =
        skipped.into_iter().flatten().map(|entry| (field(entry, "crate"), field(entry, "reason"))).collect();
    let mut versions: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    packages.iter().for_each(|package| versions.entry(&package.name).or_default().push(&package.version));
    for (name, versions) in versions.into_iter().filter(|(_, versions)| versions.len() > 1) {
        let mut unexplained = versions;
        unexplained.retain(|version| {
            let is_this =
                |it: &&String| it.split_once('@').is_some_and(|(of, from)| of == name && is_of(version, from));
            let listed = reasons.keys().find(is_this).cloned();
            listed.and_then(|listed| reasons.remove(&listed)).is_none_or(|reason| reason.is_empty())
        });
        if unexplained.len() > 1 {
            violations.push(format!("{name} has versions {}; give a reason in deny.toml", unexplained.join(" and ")));
        }
    }
    for listed in reasons.into_keys() {
        violations.push(format!("deny.toml lists {listed}, which is not a duplicate; remove it"));
    }
}

/// Whether `version` starts with the components of `prefix`: 0.22.1 matches 0.22, but not 0.2.
fn is_of(version: &str, prefix: &str) -> bool {
    version.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}
