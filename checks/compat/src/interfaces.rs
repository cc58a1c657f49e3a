//! The interfaces of the last release, in `checks/compat/interfaces`: records them, and checks that they still hold.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use weft_common::FEATURE_LEVEL;

use crate::check::{Results, require_parts};
use crate::cluster::Cluster;
use crate::facts::{self, Facts, json_fields};
use crate::node::{Node, Sandbox};
use crate::release::{self, Release, gate_path, repository};
use crate::{block_on, breaks, configuration, descriptors, endpoints, flags, kafka, peer, rust_api, sdk_program};

const VERSION: &str = "version.txt";
const CONFIGURATION: &str = "weft.toml";
const PEER_MESSAGES: &str = "peer-messages.txt";
/// The data directory of a new cluster. It stays at the release's feature level until it is finalized.
const EMPTY_CLUSTER: &str = "empty-cluster.tar.zst";
const SECTIONS: [&str; 6] = ["checkpointed", "journaled", "restored", "stored", "backup", "fields"];

fn path(file: &str) -> PathBuf {
    gate_path("interfaces").join(file)
}

fn listing(interface: &str) -> PathBuf {
    path(&format!("api-{interface}.txt"))
}

/// Replaces the recordings with those of a release, given its binary and its checkout.
pub(crate) fn record(binary: &Path, source: &Path, release: Release) -> Result<()> {
    let manifest: toml::Table = fs::read_to_string(source.join("cli/Cargo.toml"))?.parse()?;
    let version = manifest["package"]["version"].as_str().context("cli/Cargo.toml has no version")?;
    fs::write(path(VERSION), format!("{version}\n"))?;
    let sandbox = Sandbox::empty(binary)?;
    fs::write(path(CONFIGURATION), sandbox.run(sandbox.command().args(["config", "show"]))?)?;
    facts::write(&listing("cli"), &flags::list(&sandbox)?)?;
    facts::write(&listing("rust"), &rust_api::list(source)?)?;

    let mut cluster = Cluster::bootstrap(binary, 1)?;
    cluster.stop(0)?;
    cluster.pack(0, &path(EMPTY_CLUSTER))?;

    let observe = || -> Result<[(&str, Facts); 4]> {
        let cluster = Cluster::open(binary, &[path(EMPTY_CLUSTER)])?;
        let node = cluster.node(0);
        let observed = [
            ("json", scenario_fields(node, release, Err)?),
            ("routes", endpoints::routes(node)?),
            ("metrics", endpoints::metrics(node)?),
            ("kafka", kafka::api_versions(node)?),
        ];
        facts::write(&path(PEER_MESSAGES), &peer::capture(node)?)?;
        Ok(observed)
    };
    // A field or a label that only one run has depends on timing.
    for ((interface, first), (_, second)) in observe()?.into_iter().zip(observe()?) {
        facts::write(&listing(interface), &(&first & &second))?;
    }
    Ok(())
}

pub(crate) fn check_without_cluster(binary: &Path, release: Release) -> Result<()> {
    let released_protobuf = descriptors::public(&fs::read(release.path(release::DESCRIPTORS))?)?;
    let current_protobuf = descriptors::public(&descriptors::compile(&repository())?)?;
    let peer_messages = facts::read(&path(PEER_MESSAGES))?;
    require_parts(vec![
        ("commands and flags", compare("cli", flags::list(&Sandbox::empty(binary)?))),
        ("configuration", configuration::check(binary, &path(CONFIGURATION))),
        ("protobuf", breaks::check("protobuf", &released_protobuf, &current_protobuf)),
        ("Rust SDK", compare("rust", rust_api::list(&repository()))),
        ("peer messages", peer::check_decoding(&peer_messages)),
        ("gossip", peer::check_gossip(binary, &peer_messages)),
    ])
}

pub(crate) fn check_before_finalizing(binary: &Path, release: Release) -> Result<()> {
    let cluster = Cluster::open(binary, &[path(EMPTY_CLUSTER)])?;
    let results = check_node(cluster.node(0), release);
    cluster.require_level(release.feature_level())?;
    require_parts(results)
}

pub(crate) fn check_after_finalizing(binary: &Path, release: Release) -> Result<()> {
    let cluster = Cluster::open(binary, &[path(EMPTY_CLUSTER)])?;
    cluster.node(0).cli(&["cluster", "upgrade", "finalize"])?;
    cluster.require_level(FEATURE_LEVEL)?;
    require_parts(check_node(cluster.node(0), release))
}

fn check_node(node: &Node, release: Release) -> Results {
    // A command may fail if an upgrade step names it, so its error only explains the comparison.
    let print_error = |error: anyhow::Error| {
        eprintln!("{error:#}");
        Ok(())
    };
    let program = async { sdk_program::run(&node.client_address).await.map_err(|error| anyhow!("{error}")) };
    vec![
        ("commands", compare("json", scenario_fields(node, release, print_error).map(facts::matching_nulls))),
        ("routes", compare("routes", endpoints::routes(node))),
        ("metrics", compare("metrics", endpoints::metrics(node))),
        ("Kafka API versions", compare("kafka", kafka::api_versions(node))),
        ("SDK program", block_on(program)),
    ]
}

fn compare(interface: &str, current: Result<Facts>) -> Result<()> {
    breaks::check(interface, &facts::read(&listing(interface))?, &current?)
}

/// Runs all steps of the release's scenario against an empty node. Returns those that succeed, and the fields of their output.
fn scenario_fields(node: &Node, release: Release, on_error: fn(anyhow::Error) -> Result<()>) -> Result<Facts> {
    let commands = facts::read(&listing("cli"))?;
    let mut facts = Facts::new();
    for step in release.scenario()?.steps(&SECTIONS) {
        match step.run(node) {
            Ok(documents) => {
                let name = name_of(step.command, &commands);
                facts.insert(format!("{name} | runs as {}", step.command));
                facts.extend(json_fields(&name, &documents));
            }
            Err(error) => on_error(error)?,
        }
    }
    Ok(facts)
}

/// Returns the name by which an upgrade step refers to a step of the scenario: its command without arguments, or its route.
fn name_of(step: &str, commands: &Facts) -> String {
    let words: Vec<&str> = step.split(' ').collect();
    if let ["@get", _, route] = words[..] {
        return format!("GET {route}");
    }
    let mut names = (1..=words.len()).rev().map(|count| format!("weft {}", words[..count].join(" ")));
    names.find(|name| commands.contains(&format!("{name} | is a command"))).unwrap_or_else(|| words[0].to_owned())
}
