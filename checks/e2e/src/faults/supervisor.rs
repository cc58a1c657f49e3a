//! A node's `sd_notify` messages to systemd: ready, watchdog, reloading and stopping.

use std::time::Duration;

use anyhow::{Context, Result};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::UnixDatagram;
use tokio::sync::mpsc;
use weft_e2e::cluster::{Cluster, SMALL_DATA_DIRS};

/// How long a notification may take.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn check() -> Result<Value> {
    let directory = TempDir::with_prefix("weft-e2e-notify-")?;
    let path = directory.path().join("socket");
    let socket = UnixDatagram::bind(&path).context("listen as systemd does")?;
    let (sender, mut notifications) = mpsc::unbounded_channel();
    // Read continuously, because the socket buffers few messages and then blocks the sender.
    tokio::spawn(async move {
        let mut message = [0; 4096];
        while let Ok(bytes) = socket.recv(&mut message).await {
            for line in String::from_utf8_lossy(&message[..bytes]).lines() {
                let _ = sender.send(line.to_owned());
            }
        }
    });
    let mut expect_notification = async |word: &str| {
        let received = async { while notifications.recv().await.expect("the reading task keeps running") != word {} };
        tokio::time::timeout(NOTIFY_TIMEOUT, received).await.with_context(|| format!("the node does not send {word}"))
    };
    let path = path.to_str().context("the path is not UTF-8")?;
    let variables = [[("NOTIFY_SOCKET", path), ("WATCHDOG_USEC", "600000")], SMALL_DATA_DIRS].concat();
    let wrapper = ["sh", "-c", "export WATCHDOG_PID=$$; exec \"$0\" \"$@\""];
    let mut cluster = Cluster::start_wrapped(1, &variables, &wrapper).await?;
    for word in ["READY=1", "WATCHDOG=1", "WATCHDOG=1"] {
        expect_notification(word).await?;
    }
    cluster.signal(0, Signal::HUP)?;
    for word in ["RELOADING=1", "READY=1", "WATCHDOG=1"] {
        expect_notification(word).await.context("after a SIGHUP")?;
    }
    cluster.terminate(0, NOTIFY_TIMEOUT).await?;
    expect_notification("STOPPING=1").await?;
    Ok(json!({"heard": ["ready", "watchdog", "reloading", "stopping"]}))
}
