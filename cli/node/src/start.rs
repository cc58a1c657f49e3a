//! `weft start`: runs one node until it receives a shutdown signal.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use weft_cli_base::args::Start;
use weft_cli_base::failure::Failure;
use weft_cli_base::signals::{self, ShutdownSignals};
use weft_host::disk::OsDisk;
use weft_host::production::Production;

use super::config::{self, CheckedConfig};
use super::reload::Reload;
use super::supervisor::Supervisor;

/// Time allowed beyond `node.stop_timeout` for the final checkpoint and cleanup. The process then exits, because a hung
/// node is useless and its supervisor might otherwise wait for hours.
const EXIT_GRACE: Duration = Duration::from_secs(60);

pub async fn run(start: Start) -> Result<(), Failure> {
    let mut shutdown = ShutdownSignals::for_node()?;
    let hangups = signals::hangups()?;
    let CheckedConfig { mut config, shares, .. } = config::examine(&start).map_err(|mut failure| {
        if start.source.config.is_none() && flags(&start).is_empty() {
            let errors = if failure.lines.is_empty() { std::slice::from_ref(&failure.message) } else { &failure.lines };
            failure.lines = [errors, &["to try Weft on this machine, run `weft dev`".to_owned()]].concat().into();
        }
        failure
    })?;
    let levels = weft_node::start_log(&config.log).map_err(Failure::invalid)?;
    let supervisor = Supervisor::default();
    let reload_certificates = Arc::new(Notify::new());
    let reload = Reload {
        start,
        config: config.clone(),
        levels,
        reload_certificates: reload_certificates.clone(),
        supervisor: supervisor.clone(),
    };
    tokio::spawn(reload.run(hangups));
    if let Some(reductions) = shares.describe_reductions(&config) {
        tracing::warn!("{reductions}");
    }
    shares.apply_to(&mut config);
    if std::env::var("WEFT_NODE__ZONE").is_ok_and(|zone| zone.is_empty()) {
        let zone = &config.node.zone;
        tracing::warn!(
            zone,
            "WEFT_NODE__ZONE is empty (the Kubernetes node may have no zone label), so replicas are \
             not spread across zones"
        );
    }
    let stop = CancellationToken::new();
    let stop_max = config.node.stop_timeout + EXIT_GRACE;
    tokio::spawn({
        let stop = stop.clone();
        let supervisor = supervisor.clone();
        async move {
            shutdown.next().await;
            tracing::info!("stopping gracefully; send the signal again to exit immediately");
            supervisor.stopping();
            stop.cancel();
            if tokio::time::timeout(stop_max, shutdown.next()).await.is_err() {
                tracing::error!("graceful shutdown did not finish within {stop_max:?}; exiting");
            }
            std::process::exit(1);
        }
    });
    if config.telemetry.stages {
        weft_host::stage::enable();
    }
    let host = Arc::new(Production::serving(Arc::new(OsDisk), config.node.threads())?);
    supervisor.watch(config.node.admin_listen);
    weft_node::run_reloading(config, host, stop, reload_certificates)
        .await
        .map_err(|error| Failure::failed(format!("{error:#}")))
}

/// Returns the flags that were given, as (flag, configuration key, value).
pub(super) fn flags(start: &Start) -> Vec<(String, String, String)> {
    let expect = start.bootstrap_expect.map(|count| count.to_string());
    let seeds = (!start.seeds.is_empty()).then(|| start.seeds.join(","));
    let insecure = start.insecure.then(|| true.to_string());
    let given = [
        ("--name", "node.name", &start.name),
        ("--dir", "node.dir", &start.dir),
        ("--zone", "node.zone", &start.zone),
        ("--listen", "node.listen", &start.listen),
        ("--peer-listen", "node.peer_listen", &start.peer_listen),
        ("--admin-listen", "node.admin_listen", &start.admin_listen),
        ("--seed", "node.seeds", &seeds),
        ("--bootstrap-expect", "raft.bootstrap_expect", &expect),
        ("--ca-cert", "tls.ca", &start.ca_cert),
        ("--cert", "tls.cert", &start.cert),
        ("--key", "tls.key", &start.key),
        ("--insecure", "api.insecure", &insecure),
    ];
    let flag = |(name, key, text): (&str, &str, &Option<String>)| Some((name.into(), key.into(), text.clone()?));
    given.into_iter().filter_map(flag).collect()
}
