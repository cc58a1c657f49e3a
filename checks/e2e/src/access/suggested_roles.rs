//! `weft role suggest` learns every operation of every protocol. Each has its own identity, so that none hides another's gap.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result};
use weft_e2e::cluster::{Cluster, weft};
use weft_proto::v1::Permission::{Admin, Call, Publish, Register, Subscribe, Tap, Unspecified};
use weft_proto::v1::Role;
use weft_sdk::{Client, Token};

use super::matrix::{DENIED, role};
use super::operations::{CONSOLE, FOR_CLIENTS, Operation};
use super::probe::{Credential, Outcome, Ports, ServedProbes};
use super::table::OutcomeTable;
use crate::report::Report;

/// The operations whose probes each call a method of their own.
const CALL_NEW_METHODS: [&str; 4] = ["gRPC call", "gRPC-Web call", "Thrift call", "Thrift session"];

/// Runs the operations at the last node, and derives the roles at the first. Deletes all other roles.
pub(super) async fn check(cluster: &Cluster, admin: &str, served: ServedProbes, report: &mut Report) -> Result<()> {
    let nodes = cluster.addresses();
    let last = nodes.len() - 1;
    let cli = |node: usize, args: &[&str]| weft(&[&["--server", &nodes[node], "--token-file", admin], args].concat());
    let access = Client::builder().servers([&nodes[last]]).token(Token::read(admin)?).connect().await?.access();
    let learning = role("learning", &[Publish, Subscribe, Call, Register, Admin, Tap]);
    access.set_role(Role { namespaces: vec!["default".into()], ..learning }).await?;
    access.grant("learning", "group:learners").await?;

    let mut operations = [&FOR_CLIENTS[..], &CONSOLE].concat();
    // The roles of cluster administrators are kept as they are.
    operations.retain(|operation| {
        !["HTTP list tokens", "HTTP suggest roles", "HTTP list trial denials"].contains(&operation.name)
    });
    let mut tokens = BTreeMap::new();
    for operation in &operations {
        let token = access.create_token(operation.name, vec!["learners".into()], None).await?;
        tokens.insert(operation.name, Credential::Token(token.text));
    }
    let own = |operation: &Operation| (tokens[operation.name].clone(), Outcome::Served);
    let mut table = OutcomeTable::new(operations, Ports::of(cluster, last), served);
    table.check_initial("learning", own).await;

    let file = Path::new(admin).with_file_name("roles.toml");
    let apply = |suggest: &[&str]| {
        std::fs::write(&file, cli(0, suggest)?).context("write the roles")?;
        cli(last, &["apply", "--prune", "-f", &file.to_string_lossy()])
    };
    apply(&["role", "suggest", "--all-methods"])?;
    table.check_initial("all methods", own).await;

    apply(&["role", "suggest"])?;
    let limited = |operation: &Operation| {
        let outcome = if CALL_NEW_METHODS.contains(&operation.name) { DENIED } else { Outcome::Served };
        (tokens[operation.name].clone(), outcome)
    };
    table.check_initial("observed methods", limited).await;

    let foreign = |operation: &Operation| {
        let other = match operation.name {
            "HTTP call" => "Thrift call",
            "gRPC get key" | "HTTP get key" => "gRPC observer",
            _ if operation.needs == Publish => "Kafka fetch",
            _ => "HTTP call",
        };
        (tokens[other].clone(), if operation.needs == Unspecified { Outcome::Served } else { DENIED })
    };
    table.check_initial("another's", foreign).await;
    table.end("suggested_roles", report);
    Ok(())
}
