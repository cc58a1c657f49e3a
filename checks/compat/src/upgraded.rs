//! An empty cluster that runs the current binary at a release's feature level, as it does between an upgrade and its finalization.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use weft_host::disk::OsDisk;
use weft_host::production::Production;
use weft_host::threads::Threads;
use weft_node::config::{Config, Sources};
use weft_sdk::Client;

use crate::block_on;
use crate::node::{Node, NodeSpec, Sandbox};
use crate::release::Release;

/// Starts the sandbox's binary on a new cluster at the feature level of `release`.
pub(crate) fn start(sandbox: &Sandbox, release: Release) -> Result<Node<'_>> {
    let level = release.feature_level();
    bootstrap(&[(sandbox, &NodeSpec::new("n1", 1, false)?)], level)?;

    let node = Node::start(sandbox, release)?;
    let found =
        block_on(async { Ok(Client::connect([&node.client_address]).await?.cluster().status().await?.feature_level) })?;
    ensure!(found == level, "the cluster runs at feature level {found} instead of {level}");
    Ok(node)
}

/// Bootstraps a cluster at a feature level, and stops it once it is healthy. No configuration key limits the level, so the nodes run
/// in this process.
pub(crate) fn bootstrap(nodes: &[(&Sandbox, &NodeSpec)], level: u32) -> Result<()> {
    let configs: Vec<Config> =
        nodes.iter().map(|(sandbox, spec)| config(sandbox, spec, level)).collect::<Result<_>>()?;
    block_on(async {
        let client = Client::builder().servers([configs[0].node.listen.to_string()]).start()?;
        let stop = CancellationToken::new();
        let mut running = JoinSet::new();
        for config in configs {
            let host = Arc::new(Production::serving(Arc::new(OsDisk), Threads::default())?);
            running.spawn(weft_node::run(config, host, stop.clone()));
        }

        while !client.cluster().status().await.is_ok_and(|status| status.healthy) {
            if let Some(result) = running.try_join_next() {
                bail!("a node exited while it bootstrapped the cluster: {result:?}");
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        drop(client);
        stop.cancel();
        running.join_all().await.into_iter().collect()
    })
}

fn config(sandbox: &Sandbox, spec: &NodeSpec, level: u32) -> Result<Config> {
    let mut settings = spec.settings();
    settings.push(format!("node.name={}", spec.name));
    settings.push(format!("raft.bootstrap_expect={}", spec.bootstrap_expect));
    settings.push("node.listen=127.0.0.1:7400".to_owned());
    let flags = settings.iter().filter_map(|setting| setting.split_once('='));
    let flags = flags.map(|(key, value)| ("--set".to_owned(), key.to_owned(), value.to_owned())).collect();
    let mut config = weft_node::config::load(&Sources { flags, ..Sources::default() })?;

    [config.node.listen, config.node.peer_listen, config.node.admin_listen] =
        [0, 1, 2].map(|index| ([127, 0, 0, 1], spec.ports[index]).into());
    config.node.seeds.clone_from(&spec.seeds);
    config.node.dir = sandbox.path("data");
    config.tls.ca = sandbox.path("ca/ca.pem");
    config.tls.cert = sandbox.path(&format!("ca/{}.pem", spec.name));
    config.tls.key = sandbox.path(&format!("ca/{}.key", spec.name));
    config.node.feature_level_max = level;
    Ok(config)
}
