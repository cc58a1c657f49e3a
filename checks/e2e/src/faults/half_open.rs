//! P8: a load balancer or firewall in front of an instance silently drops its connections, but accepts new ones. Calls
//! must recover without intervention.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use weft_e2e::cluster::Cluster;

use super::http2::{connect, echo, instance, register};

/// How long calls may keep using a dead connection.
const FOUND_MAX: Duration = Duration::from_secs(60);
const CALL_MAX: Duration = Duration::from_secs(2);

pub(super) async fn check() -> Result<Value> {
    let cluster = Cluster::start(1).await?;
    let nodes = cluster.addresses();
    let behind = instance(h2::server::Builder::new()).await?;
    let (forget, forgotten) = watch::channel(0);
    let relay = relay(behind, forgotten).await?;
    let _registration = register(&nodes, &relay).await?;
    let client = connect(&nodes[0]).await?;
    forget.send_replace(1);
    let began = Instant::now();
    let found = async { while !matches!(tokio::time::timeout(CALL_MAX, echo(&client, 10)).await, Ok(Ok(()))) {} };
    tokio::time::timeout(FOUND_MAX, found).await.context("calls still go to a connection that is dead")?;
    Ok(json!({"found_ms": u64::try_from(began.elapsed().as_millis())?}))
}

/// Forwards connections to `to`. Whenever `forgotten` changes, the existing connections stop forwarding but stay open.
async fn relay(to: String, forgotten: watch::Receiver<u32>) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let to = to.clone();
            let mut forgotten = forgotten.clone();
            forgotten.borrow_and_update();
            tokio::spawn(async move {
                let Ok(mut far) = TcpStream::connect(to).await else { return };
                tokio::select! {
                    _ = copy_bidirectional(&mut near, &mut far) => return,
                    _ = forgotten.changed() => {}
                }
                std::future::pending::<()>().await;
            });
        }
    });
    Ok(address)
}
