//! More idle clients than a node has file descriptors for. A client that is not served tries the next node. The nodes
//! must reserve descriptors for storage and links, and none may exit.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use weft_e2e::cluster::Cluster;
use weft_sdk::{Ack, Client};

const NODE_DESCRIPTORS: u32 = 1_024;
const IDLE_CLIENTS: usize = 1_100;
const TOPICS: usize = 12;
/// The minimum duration of the load, and the time limit for serving most clients.
const LASTS: Duration = Duration::from_secs(4);
const SERVED_MAX: Duration = Duration::from_secs(120);
/// A client that receives nothing for this long tries the next node.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The publisher's timeout, which is long because the nodes are overloaded.
const PUBLISHED_MAX: Duration = Duration::from_secs(60);
/// The preface of HTTP/2 and empty settings.
const HELLO: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// A HEADERS frame with `GET /` on stream 1.
const REQUEST: &[u8] = b"\0\0\x06\x01\x05\0\0\0\x01\x82\x86\x84\x01\x01n";
const HEADERS: u8 = 1;
/// `:status: 200` in HPACK's static table.
const STATUS_OK: u8 = 0x88;

pub(super) async fn check() -> Result<Value> {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum })
        .context("raise this process's own limit of descriptors")?;
    // Force frequent checkpoints and new journal files, because each opens files.
    let variables = [
        ("WEFT_STORAGE__CHECKPOINT_INTERVAL", "500ms"),
        ("WEFT_STORAGE__JOURNAL_SLOT_BYTES", "1MiB"),
        ("WEFT_STORAGE__CHECKPOINT_BYTES", "2MiB"),
    ];
    let mut cluster = Cluster::start_bounded(3, &variables, NODE_DESCRIPTORS).await?;
    let addresses = cluster.addresses();
    let publisher = Client::builder().servers(addresses.clone()).timeout(PUBLISHED_MAX).connect().await?;

    let served = Arc::new(AtomicUsize::new(0));
    let mut clients = JoinSet::new();
    for _ in 0..IDLE_CLIENTS {
        clients.spawn(idle_client(addresses.clone(), served.clone()));
    }
    let began = Instant::now();
    let mut events = 0u32;
    let mut most = 0;
    let mut topic = 0;
    // Three nodes can serve about 1.5 times this many clients, but one node cannot serve them all.
    while began.elapsed() < LASTS || most <= IDLE_CLIENTS / 2 && began.elapsed() < SERVED_MAX {
        if topic < TOPICS {
            publisher.topics().create(&format!("topic-{topic}"), 4).await?;
            topic += 1;
        }
        for of in 0..topic {
            let event = weft_sdk::event(events.to_string(), vec![7; 16 << 10]);
            for receipt in publisher.publish(&format!("topic-{of}"), vec![event], Ack::Committed).await? {
                receipt?;
            }
            events += 1;
        }
        most = most.max(served.load(Ordering::Relaxed));
        cluster.check_alive()?;
    }
    clients.shutdown().await;
    cluster.wait_healthy(SERVED_MAX).await?;
    ensure!(most > IDLE_CLIENTS / 2, "only {most} of {IDLE_CLIENTS} idle clients were served at once");
    Ok(json!({"idle_clients": IDLE_CLIENTS, "served_at_most": most, "events": events}))
}

/// Runs one idle client. It starts at the first node, stays while it is served, and otherwise tries the next node.
async fn idle_client(addresses: Vec<String>, served: Arc<AtomicUsize>) {
    for turn in 0..=usize::MAX {
        let address = &addresses[turn % addresses.len()];
        let Ok(Ok(mut connection)) = timeout(TIMEOUT, TcpStream::connect(address)).await else { continue };
        if connection.write_all(&[HELLO, REQUEST].concat()).await.is_err() || !is_served(&mut connection).await {
            tokio::time::sleep(TIMEOUT / 40).await;
            continue;
        }
        served.fetch_add(1, Ordering::Relaxed);
        let mut nothing = [0; 256];
        while matches!(connection.read(&mut nothing).await, Ok(1..)) {}
        served.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Returns whether the node responds to the request with the status 200.
async fn is_served(connection: &mut TcpStream) -> bool {
    let mut frame = [0; 9];
    while let Ok(Ok(_)) = timeout(TIMEOUT, connection.read_exact(&mut frame)).await {
        let length = usize::from(frame[1]) << 8 | usize::from(frame[2]);
        let mut body = vec![0; length];
        if connection.read_exact(&mut body).await.is_err() {
            return false;
        }
        if frame[3] == HEADERS {
            return body.first() == Some(&STATUS_OK);
        }
    }
    false
}
