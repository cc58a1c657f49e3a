//! An instance is registered by a name with several addresses. Calls reach the address that responds, and follow the
//! name when it changes. The node gets its own `/etc/hosts` for this.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;
use weft_e2e::cluster::{Cluster, SMALL_DATA_DIRS};

use super::Unsupported;
use super::http2::{INSTANCE, TIMEOUT, begin, connect, instance_at, register};

const NAME: &str = "several.test";
/// Nothing listens at the first address. Resolvers sort it first, because it is nearest to 127.0.0.1.
const ADDRESSES: [&str; 3] = ["127.0.0.2", "127.0.0.9", "127.0.0.10"];

pub(super) async fn check() -> Result<Value> {
    let [closed, first, second] = ADDRESSES;
    let directory = TempDir::with_prefix("weft-e2e-hosts-")?;
    let hosts = directory.path().join("hosts");
    let leads_to = |address: &str| fs::write(&hosts, format!("{closed} {NAME}\n{address} {NAME}\n"));
    leads_to(first)?;
    let bind = format!("mount --bind '{}' /etc/hosts && exec \"$0\" \"$@\"", hosts.display());
    let wrapper = ["unshare", "--map-root-user", "--mount", "sh", "-c", &bind];
    let tried = Command::new(wrapper[0]).args(&wrapper[1..]).arg("true").output();
    let is_supported = tried.is_ok_and(|tried| tried.status.success());
    ensure!(is_supported, Unsupported("`unshare` cannot give a process its own /etc/hosts on this machine"));
    // Without `RESOLV_MULTI`, glibc uses only the first matching line of the file.
    let settings = [("WEFT_CALLS__RESOLVE_INTERVAL", "200ms"), ("RESOLV_MULTI", "on")];
    let cluster = Cluster::start_wrapped(1, &[settings, SMALL_DATA_DIRS].concat(), &wrapper).await?;
    let nodes = cluster.addresses();
    let before = instance_at(h2::server::Builder::new(), &format!("{first}:0")).await?;
    let (_, port) = before.rsplit_once(':').context("an address has a port")?;
    let after = instance_at(h2::server::Builder::new(), &format!("{second}:{port}")).await?;
    let _registration = register(&nodes, &format!("{NAME}:{port}")).await.context("by a name")?;

    leads_to(second)?;
    let client = connect(&nodes[0]).await?;
    let began = Instant::now();
    loop {
        let (response, _send) = begin(&client, "Echo", 1).await?;
        let response = tokio::time::timeout(TIMEOUT, response).await.context("a call is not answered")??;
        if response.headers().get(INSTANCE).is_some_and(|instance| *instance == *after) {
            return Ok(json!({"followed_ms": u64::try_from(began.elapsed().as_millis())?}));
        }
        ensure!(began.elapsed() < TIMEOUT, "calls do not follow the name to {after}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
