//! An empty cluster that runs the current binary at a release's feature level, as it does between an upgrade and its finalization.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use tokio_util::sync::CancellationToken;
use weft_host::disk::OsDisk;
use weft_host::production::Production;
use weft_host::threads::Threads;
use weft_node::config::{Config, Sources};
use weft_sdk::Client;

use crate::block_on;
use crate::node::{Node, SETTINGS, Sandbox};
use crate::release::Release;

/// Starts the sandbox's binary on a new cluster at the feature level of `release`.
pub(crate) fn start(sandbox: &Sandbox, release: Release) -> Result<Node<'_>> {
    let level = release.feature_level();
    block_on(bootstrap(config(sandbox, level)?))?;

    let node = Node::start(sandbox, release)?;
    let found =
        block_on(async { Ok(Client::connect([&node.client_address]).await?.cluster().status().await?.feature_level) })?;
    ensure!(found == level, "the cluster runs at feature level {found} instead of {level}");
    Ok(node)
}

fn config(sandbox: &Sandbox, level: u32) -> Result<Config> {
    let settings = SETTINGS.iter().filter_map(|setting| setting.split_once('='));
    let flags =
        settings.chain([("node.name", "n1"), ("raft.bootstrap_expect", "1"), ("node.listen", "127.0.0.1:7400")]);
    let flags = flags.map(|(key, value)| ("--set".to_owned(), key.to_owned(), value.to_owned())).collect();
    let mut config = weft_node::config::load(&Sources { flags, ..Sources::default() })?;

    let ports = weft_e2e::cluster::free_ports(3)?;
    [config.node.listen, config.node.peer_listen, config.node.admin_listen] =
        [0, 1, 2].map(|index| ([127, 0, 0, 1], ports[index]).into());
    [config.node.dir, config.tls.ca, config.tls.cert, config.tls.key] =
        ["data", "ca/ca.pem", "ca/n1.pem", "ca/n1.key"].map(|name| sandbox.path(name));
    config.node.feature_level_max = level;
    Ok(config)
}

/// Runs a node until its cluster is healthy. No configuration key limits the feature level, so the node runs in this process.
async fn bootstrap(config: Config) -> Result<()> {
    let client = Client::builder().servers([config.node.listen.to_string()]).start()?;
    let host = Arc::new(Production::serving(Arc::new(OsDisk), Threads::default())?);
    let stop = CancellationToken::new();
    let node = tokio::spawn(weft_node::run(config, host, stop.clone()));

    while !client.cluster().status().await.is_ok_and(|status| status.healthy) {
        if node.is_finished() {
            bail!("the node exited while it bootstrapped the cluster: {:?}", node.await?);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    drop(client);
    stop.cancel();
    node.await?
}
