//! What systemd hears of a node (sd_notify): that it is ready, lives, reloads and stops.

use std::time::Duration;

use anyhow::{Context, Result};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::UnixDatagram;
use tokio::sync::mpsc;
use weft_e2e::cluster::{Cluster, SMALL_FOLDERS};

/// How long the node may take to say something.
const SAID_MAX: Duration = Duration::from_secs(60);

pub(super) async fn check() -> Result<Value> {
    let folder = TempDir::with_prefix("weft-e2e-notify-")?;
    let path = folder.path().join("socket");
    let socket = UnixDatagram::bind(&path).context("listen as systemd does")?;
    let (tell, mut heard) = mpsc::unbounded_channel();
    // Read all the time: a socket holds few messages, and then their sender waits.
    tokio::spawn(async move {
        let mut message = [0; 4096];
        while let Ok(bytes) = socket.recv(&mut message).await {
            for line in String::from_utf8_lossy(&message[..bytes]).lines() {
                let _ = tell.send(line.to_owned());
            }
        }
    });
    let mut hears = async |word: &str| {
        let said = async { while heard.recv().await.expect("its task reads on") != word {} };
        tokio::time::timeout(SAID_MAX, said).await.with_context(|| format!("the node does not say {word}"))
    };
    let path = path.to_str().context("a folder with a plain name")?;
    let variables = [[("NOTIFY_SOCKET", path), ("WATCHDOG_USEC", "600000")], SMALL_FOLDERS].concat();
    let wrapper = ["sh", "-c", "export WATCHDOG_PID=$$; exec \"$0\" \"$@\""];
    let mut cluster = Cluster::start_wrapped(1, &variables, &wrapper).await?;
    for word in ["READY=1", "WATCHDOG=1", "WATCHDOG=1"] {
        hears(word).await?;
    }
    cluster.signal(0, Signal::HUP)?;
    for word in ["RELOADING=1", "READY=1", "WATCHDOG=1"] {
        hears(word).await.context("after a SIGHUP")?;
    }
    cluster.terminate(0, SAID_MAX).await?;
    hears("STOPPING=1").await?;
    Ok(json!({"heard": ["ready", "watchdog", "reloading", "stopping"]}))
}
