//! The configuration, certificates and process of a simulated node.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use weft_host::{Host, Tasks};
use weft_node::config::{AccessMode, Config, Role};
use weft_node::recover;
use weft_storage::Storage;
use weft_tls::Authority;

use crate::cluster::DATA;
use crate::host::{NodeControl, SimHost, until_abort};
use crate::plan::Plan;
use crate::workload::thrift;

/// The token of an administrator, in plans whose nodes enforce access.
pub(crate) const ADMIN_TOKEN: &str =
    "weft_00000000000000ad_5eed5eed5eed5eed5eed5eed5eed5eed5eed5eed5eed5eed5eed5eed5eed5eed";
/// The path of the administrator's token on each node.
const ADMIN_TOKEN_FILE: &str = "/tls/admin.token";
/// The client port of a host's first node, and the distance to the next node's.
const PORT: u16 = 7400;
const PORTS: u16 = 10;
/// The offsets of a node's peer port and admin port from its client port.
const PEER: u16 = 1;
pub(crate) const ADMIN: u16 = 3;

/// The nodes whose `run` has returned, each with the reason.
pub(crate) type ExitedNodes = Arc<Mutex<Vec<(usize, String)>>>;

/// Returns a node's client port.
pub(crate) fn port(plan: &Plan, node: usize) -> u16 {
    PORT + PORTS * (node - plan.host(node)) as u16
}

/// Runs one process of a node until it is killed. If it exits, reports that to the harness through `ended`.
pub(crate) async fn run_process(
    node: usize,
    config: Config,
    control: Arc<NodeControl>,
    ended: ExitedNodes,
) -> turmoil::Result {
    control.close_sockets();
    let stop = control.begin();
    let mut config = config;
    config.node.feature_level_max = control.feature_level.load(Ordering::Relaxed);
    let recovers = control.recovers.swap(false, Ordering::Relaxed);
    let host = SimHost::new(control);
    if recovers {
        recover_alone(&config, host.clone()).await?;
    }
    let outcome = until_abort(weft_node::run(config, host, stop)).await;
    let reason = match outcome {
        Ok(()) => "stopped".to_owned(),
        Err(error) => format!("{error:#}"),
    };
    ended.lock().unwrap_or_else(PoisonError::into_inner).push((node, reason));
    std::future::pending().await
}

/// Does what `weft recover --yes` does on a cluster's only surviving node.
async fn recover_alone(config: &Config, host: Arc<dyn Host>) -> Result<()> {
    let tasks = Tasks::new(host.clone());
    let (storage, groups) = Storage::open(host.clone(), DATA.into(), config.storage.clone(), &tasks).await?;
    let survey = recover::survey(&storage, &groups).await?;
    let plan = recover::plan(std::slice::from_ref(&survey), host.wall());
    plan.with_context(|| format!("damaged replicas: {:?}", survey.damaged))?.apply(&storage, &survey).await?;
    storage.close().await;
    tasks.stop(config.node.stop_timeout).await;
    Ok(())
}

pub(crate) fn make_certificates(controls: &[Arc<NodeControl>], addresses: &[IpAddr]) -> Result<()> {
    let maker = SimHost::new(NodeControl::new("ca", 1));
    let authority = Authority::create(&*maker, "simulated").context("make a CA")?;
    let ca = authority.issued().cert_pem;
    for (control, ip) in controls.iter().zip(addresses) {
        let issued = authority.issue(&*maker, &control.name, &[], &[*ip]).context("issue a certificate")?;
        control.disk.place("/tls/ca.pem".as_ref(), ca.as_bytes())?;
        control.disk.place("/tls/node.pem".as_ref(), issued.cert_pem.as_bytes())?;
        control.disk.place("/tls/node.key".as_ref(), issued.key_pem.as_bytes())?;
        control.disk.place(ADMIN_TOKEN_FILE.as_ref(), ADMIN_TOKEN.as_bytes())?;
    }
    Ok(())
}

/// Returns a node's configuration.
pub(crate) fn config(plan: &Plan, node: usize, addresses: &[IpAddr]) -> Config {
    let mut config = crate::settings::load(&plan.settings).expect("the plan's settings are valid");
    config.node.name = format!("n{}", node + 1);
    config.node.zone = format!("z{}", node % 3);
    config.api.insecure = true;
    config.node.dir = DATA.into();
    config.node.role = if node >= plan.nodes - plan.edges { Role::Edge } else { Role::Core };
    let port = port(plan, node);
    config.node.listen.set_port(port);
    config.node.peer_listen.set_port(port + PEER);
    config.node.admin_listen.set_port(port + ADMIN);
    config.node.advertise = format!("{}:{port}", addresses[node]);
    config.node.peer_advertise = format!("{}:{}", addresses[node], port + PEER);
    let seeds = addresses[..plan.nodes - plan.edges].iter().filter(|ip| **ip != addresses[node]);
    if config.node.seeds.is_empty() {
        config.node.seeds = seeds.map(|ip| format!("{ip}:{}", PORT + PEER)).collect();
    }
    if plan.gauges {
        config.node.admin_listen.set_ip(Ipv4Addr::UNSPECIFIED.into());
    }
    if plan.thrift {
        config.thrift.listen = format!("0.0.0.0:{}", thrift::LISTENER_PORT);
        config.thrift.call_timeout = plan.thrift_timeout;
    }
    if let Some(port) = plan.kafka_port {
        config.kafka.listen = format!("0.0.0.0:{port}");
    }
    config.tls.ca = "/tls/ca.pem".into();
    config.tls.cert = "/tls/node.pem".into();
    config.tls.key = "/tls/node.key".into();
    if plan.enforces_access && node < plan.nodes - plan.unconfigured {
        config.access.mode = AccessMode::Enforce;
        config.access.admin_token_file = ADMIN_TOKEN_FILE.into();
    }
    config.raft.bootstrap_expect = plan.bootstrap_nodes() as u32;
    config.raft.shards = plan.shards;
    if plan.standby_nodes > 0 {
        let size = plan.nodes - plan.standby_nodes;
        let members = &addresses[node / size * size..][..size];
        let shards = if node < size { plan.shards } else { plan.shards / 2 };
        config.node.seeds.retain(|seed| members.iter().any(|ip| seed.starts_with(&format!("{ip}:"))));
        config.raft.bootstrap_expect = members.len() as u32;
        config.raft.shards = shards;
    }
    config.raft.replication = 3;
    config.raft.in_flight_max = plan.in_flight_max;
    config.raft.forget_after = plan.forget_after;
    config.raft.accept_timeout = plan.accept_timeout.unwrap_or(config.raft.accept_timeout);
    if plan.heals {
        config.storage.scrub_interval = Duration::from_secs(2);
    }
    config
}
