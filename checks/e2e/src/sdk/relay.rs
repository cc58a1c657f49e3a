//! A TCP relay in front of a node, which can delay or discard the node's responses or close all connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Result;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

#[derive(Clone, Copy, Default)]
struct RelayState {
    discards: bool,
    /// New connections are closed at once.
    is_down: bool,
    /// Connections of an earlier generation are closed.
    generation: u32,
    /// Connections from before the latest freeze get no responses.
    freezes: u32,
    latency: Duration,
}

pub(super) struct Relay {
    pub(super) address: String,
    state: watch::Sender<RelayState>,
    request_bytes: Arc<AtomicUsize>,
    acceptor: JoinHandle<()>,
}

impl Relay {
    pub(super) async fn start(node: String) -> Result<Relay> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        let (state, watched) = watch::channel(RelayState::default());
        let request_bytes = Arc::<AtomicUsize>::default();
        let counter = request_bytes.clone();
        let acceptor = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                if !watched.borrow().is_down {
                    tokio::spawn(relay(client, node.clone(), watched.clone(), counter.clone()));
                }
            }
        });
        Ok(Relay { address, state, request_bytes, acceptor })
    }

    /// Closes all connections, and from then on accepts new ones only if `is_down` is false.
    pub(super) fn set_down(&self, is_down: bool) {
        self.state.send_modify(|state| {
            *state = RelayState { discards: false, is_down, generation: state.generation + 1, ..*state }
        });
    }

    /// Discards all further responses of the open connections. New connections work.
    pub(super) fn freeze(&self) {
        self.state.send_modify(|state| state.freezes += 1);
    }

    /// Delays all responses.
    pub(super) fn set_latency(&self, latency: Duration) {
        self.state.send_modify(|state| state.latency = latency);
    }

    /// The bytes that clients have sent.
    pub(super) fn request_bytes(&self) -> usize {
        self.request_bytes.load(Ordering::Relaxed)
    }

    /// Passes requests but discards responses for `duration`, and then closes all connections.
    pub(super) async fn lose_responses(&self, duration: Duration) {
        self.state.send_modify(|state| state.discards = true);
        tokio::time::sleep(duration).await;
        self.set_down(false);
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.acceptor.abort();
    }
}

async fn relay(
    mut client: TcpStream,
    node: String,
    state: watch::Receiver<RelayState>,
    request_bytes: Arc<AtomicUsize>,
) -> std::io::Result<()> {
    let RelayState { generation, freezes, .. } = *state.borrow();
    let mut node = TcpStream::connect(node).await?;
    client.set_nodelay(true)?;
    node.set_nodelay(true)?;
    let (mut requests, mut to_client) = client.split();
    let (mut responses, mut to_node) = node.split();
    let mut changes = state.clone();
    let respond = async {
        let mut buffer = vec![0; 64 << 10];
        loop {
            let read = responses.read(&mut buffer).await?;
            let current = *state.borrow();
            if read == 0 || current.generation != generation {
                return Ok(());
            }
            if !current.latency.is_zero() {
                tokio::time::sleep(current.latency).await;
            }
            if !current.discards && current.freezes == freezes {
                to_client.write_all(&buffer[..read]).await?;
            }
        }
    };
    let forward = async {
        let mut buffer = vec![0; 64 << 10];
        while let read @ 1.. = requests.read(&mut buffer).await? {
            request_bytes.fetch_add(read, Ordering::Relaxed);
            to_node.write_all(&buffer[..read]).await?;
        }
        Ok(())
    };
    tokio::select! {
        forwarded = forward => forwarded,
        responded = respond => responded,
        _ = changes.wait_for(|state| state.generation != generation) => Ok(()),
    }
}
